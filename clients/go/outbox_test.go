package bbq

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"connectrpc.com/connect"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// sharing is a client whose server answers each Publish only when the test says so.
type sharing struct {
	*testing.T
	client *Client
	server *server
	calls  chan heldCall
}

type heldCall struct {
	ctx    context.Context
	bodies []string
	answer chan error
}

// publishing is a running call of Publish.
type publishing chan outcome[Published]

func newSharing(t *testing.T) *sharing {
	s := &sharing{T: t, server: newServer(), calls: make(chan heldCall, 100)}
	s.server.onPublish = func(ctx context.Context, messages []*bbqv1.Message) error {
		call := heldCall{ctx: ctx, answer: make(chan error, 1)}
		for _, message := range messages {
			call.bodies = append(call.bodies, string(message.GetBody()))
		}
		s.calls <- call
		select {
		case err := <-call.answer:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	s.client = s.server.serve(t)
	return s
}

func (s *sharing) start(ctx context.Context, queue string, message Message) publishing {
	ended := make(publishing, 1)
	// The default deadline could end on a slow machine.
	ctx, cancel := context.WithTimeout(ctx, time.Hour)
	go func() {
		defer cancel()
		published, err := s.client.Publish(ctx, queue, message)
		ended <- outcome[Published]{published, err}
	}()
	return ended
}

// occupy returns a call to the queue q that stays in flight until it is answered.
func (s *sharing) occupy() heldCall {
	s.start(s.Context(), "q", Message{Body: []byte("first")})
	return s.expect("first")
}

// enqueue publishes to the queue q, and waits until the message is in the outbox.
func (s *sharing) enqueue(ctx context.Context, message Message) publishing {
	before := s.waiting()
	ended := s.start(ctx, "q", message)
	until(s.T, "it waits", func() bool { return s.waiting() > before })
	return ended
}

func (s *sharing) enqueueAll(bodies ...string) (all []publishing) {
	for _, body := range bodies {
		all = append(all, s.enqueue(s.Context(), Message{Body: []byte(body)}))
	}
	return all
}

func (s *sharing) waiting() (count int) {
	s.client.outboxes.mutex.Lock()
	defer s.client.outboxes.mutex.Unlock()
	for _, box := range s.client.outboxes.byTarget {
		count += len(box.waiting)
	}
	return count
}

func (s *sharing) next() (call heldCall) {
	s.Helper()
	soon(s.T, "a call", func() { call = <-s.calls })
	return call
}

func (s *sharing) expect(bodies ...string) heldCall {
	s.Helper()
	call := s.next()
	same(s.T, "the call", call.bodies, bodies)
	return call
}

// concurrent waits for calls that arrive in any order. Each is named by its bodies, joined with spaces.
func (s *sharing) concurrent(names ...string) map[string]heldCall {
	s.Helper()
	calls := map[string]heldCall{}
	for range names {
		call := s.next()
		calls[strings.Join(call.bodies, " ")] = call
	}
	same(s.T, "the calls", slices.Sorted(maps.Keys(calls)), slices.Sorted(slices.Values(names)))
	return calls
}

// expectIdle waits until no outbox is left, and checks that no further call was made.
func (s *sharing) expectIdle() {
	s.Helper()
	until(s.T, "no outbox is left", func() bool {
		s.client.outboxes.mutex.Lock()
		defer s.client.outboxes.mutex.Unlock()
		return len(s.client.outboxes.byTarget) == 0 || len(s.calls) > 0
	})
	is(s.T, "further calls", len(s.calls), 0)
}

func (p publishing) succeeds(t *testing.T) Published {
	t.Helper()
	var ended outcome[Published]
	soon(t, "the publish", func() { ended = <-p })
	is(t, "the error", ended.err, nil)
	return ended.result
}

func (p publishing) fails(t *testing.T, code connect.Code, suffix string) *Error {
	t.Helper()
	var ended outcome[Published]
	soon(t, "the publish", func() { ended = <-p })
	own, ok := errors.AsType[*Error](ended.err)
	if !ok || own.Code != code || !strings.HasSuffix(own.Error(), suffix) {
		t.Fatal(CodeOf(ended.err), ended.err)
	}
	return own
}

const (
	notStored   = "; nothing was stored"
	maybeStored = "; it is not known whether anything was stored"
)

var errUnknownOutcome = connect.NewError(connect.CodeUnavailable, errors.New("stored, but nobody knows"))

func TestPublishesThatWaitShareTheNextCallAndKeepTheirResults(t *testing.T) {
	s := newSharing(t)
	first, all := s.occupy(), s.enqueueAll("a", "b", "c")
	first.answer <- nil
	s.expect("a", "b", "c").answer <- nil
	for i, one := range all {
		is(t, "the sequence", one.succeeds(t).Sequence, uint64(i+1))
	}
	s.expectIdle()
}

func TestASharedCallHasAtMostOneMebibyte(t *testing.T) {
	s := newSharing(t)
	first := s.occupy()
	s.enqueueAll(slices.Repeat([]string{strings.Repeat("x", 60<<10)}, 20)...)
	first.answer <- nil
	for _, expected := range []int{17, 3} {
		call := s.next()
		is(t, "messages", len(call.bodies), expected)
		call.answer <- nil
	}
	s.expectIdle()
}

func TestWhatCannotShareDoesNotWait(t *testing.T) {
	s, ctx := newSharing(t), t.Context()
	first, message := s.occupy(), Message{Body: []byte("own")}
	withHeaders, info := connect.NewClientContext(ctx)
	info.RequestHeader().Set("Authorization", "Bearer other")
	var running sync.WaitGroup
	var calls []heldCall
	for _, publish := range []func(){
		func() { must(s.client.Publish(withHeaders, "q", message)) },
		func() { must(s.client.Publish(ctx, "q", Message{Body: make([]byte, sharedBytesMax)})) },
		func() { must(s.client.Publish(ctx, "other", message)) },
		func() { must(s.client.PublishAll(ctx, "q", message)) },
		func() { must(s.client.PublishToTopic(ctx, "q", "", message)) },
		func() { must(s.client.PublishToTopic(ctx, "q", "key", message)) },
	} {
		running.Go(publish)
		calls = append(calls, s.next())
	}
	seen, _ := connect.CallInfoForHandlerContext(calls[0].ctx)
	is(t, "the header", seen.RequestHeader().Get("Authorization"), "Bearer other")
	for _, call := range append(calls, first) {
		call.answer <- nil
	}
	running.Wait()
}

func TestPublishesToATopicShareACall(t *testing.T) {
	s := newSharing(t)
	var running sync.WaitGroup
	publish := func() { must(s.client.PublishToTopic(t.Context(), "t", "key", Message{})) }
	running.Go(publish)
	first := s.next()
	running.Go(publish)
	running.Go(publish)
	until(t, "both wait", func() bool { return s.waiting() == 2 })
	first.answer <- nil
	s.expect("", "").answer <- nil
	running.Wait()
	is(t, "the target", s.server.calls[1].GetTopic()+" "+s.server.calls[1].GetRoutingKey(), "t key")
}

func TestAnInvalidMessageFailsAloneAndHoldsUpNoOtherPublish(t *testing.T) {
	s, invalid := newSharing(t), rejection(connect.CodeInvalidArgument, "INVALID_FIELD")
	first, all := s.occupy(), s.enqueueAll("a", "bad", "c", "d")
	first.answer <- nil
	s.expect("a", "bad", "c", "d").answer <- invalid
	halves := s.concurrent("a bad", "c d")
	later := s.start(t.Context(), "q", Message{Body: []byte("later")})
	s.expect("later").answer <- nil
	later.succeeds(t)
	halves["c d"].answer <- nil
	halves["a bad"].answer <- invalid
	quarters := s.concurrent("a", "bad")
	quarters["a"].answer <- nil
	quarters["bad"].answer <- invalid
	all[1].fails(t, connect.CodeInvalidArgument, notStored)
	for _, one := range slices.Delete(all, 1, 2) {
		one.succeeds(t)
	}
}

func TestAFullQueueTakesWhatFitsWithoutACallPerMessage(t *testing.T) {
	s, full := newSharing(t), rejection(connect.CodeResourceExhausted, "QUEUE_FULL")
	first, all := s.occupy(), s.enqueueAll("aa", "bb", "cc", "dd", "ee", "ff", "g")
	all = append(all, s.enqueue(t.Context(), Message{Body: []byte("known"), DeduplicationID: "id"}))
	first.answer <- nil
	s.next().answer <- full
	groups := s.concurrent("aa bb cc dd ee ff g", "known")
	groups["known"].answer <- nil
	groups["aa bb cc dd ee ff g"].answer <- full
	s.expect("g", "aa", "bb").answer <- nil
	s.expect("cc", "dd", "ee", "ff").answer <- full
	s.expect("cc", "dd").answer <- full
	s.expect("cc").answer <- full
	for _, one := range all[2:6] {
		is(t, "the reason", one.fails(t, connect.CodeResourceExhausted, notStored).Reason, "QUEUE_FULL")
	}
	for _, one := range slices.Delete(all, 2, 6) {
		one.succeeds(t)
	}
	s.expectIdle()
}

func TestASharedCallThatMayBeStoredIsNotBisectedForLackOfRoom(t *testing.T) {
	for _, reason := range []string{"QUEUE_FULL", "TOO_MANY_DELAYED_MESSAGES"} {
		t.Run(reason, func(t *testing.T) {
			s := newSharing(t)
			first, all := s.occupy(), s.enqueueAll("a", "b")
			first.answer <- nil
			s.expect("a", "b").answer <- errUnknownOutcome
			s.expect("a", "b").answer <- rejection(connect.CodeResourceExhausted, reason)
			all[0].fails(t, connect.CodeResourceExhausted, maybeStored)
			s.expectIdle()
		})
	}
}

func TestAWaitingPublishEndsWithItsOwnContextAndIsNotSent(t *testing.T) {
	s := newSharing(t)
	first := s.occupy()
	cancellable, cancel := context.WithCancel(t.Context())
	cancelled, patient := s.enqueue(cancellable, Message{}), s.enqueueAll("patient")[0]
	cancel()
	cancelled.fails(t, connect.CodeCanceled, notStored)
	expired, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	s.start(expired, "q", Message{}).fails(t, connect.CodeDeadlineExceeded, notStored)
	is(t, "waiting", s.waiting(), 1)
	first.answer <- nil
	s.expect("patient").answer <- nil
	patient.succeeds(t)
}

func TestAPublishBehindAStuckCallGetsACallOfItsOwnAndIsSentOnce(t *testing.T) {
	before := shareWait
	shareWait = time.Millisecond
	t.Cleanup(func() { shareWait = before })
	s := newSharing(t)
	stuck := s.occupy()
	behind := s.start(t.Context(), "q", Message{Body: []byte("behind")})
	s.expect("behind").answer <- errUnknownOutcome
	s.expect("behind").answer <- nil
	behind.succeeds(t)
	is(t, "whether the retry is identical", proto.Equal(s.server.calls[1], s.server.calls[2]), true)
	stuck.answer <- nil
	s.expectIdle()
}

func TestOnlyAMessageThatIsInNoBatchIsTakenBack(t *testing.T) {
	a, b, c := &pending{ctx: t.Context()}, &pending{ctx: t.Context()}, &pending{ctx: t.Context()}
	box := &outbox{mutex: new(sync.Mutex), waiting: []*pending{a, b, c}}
	is(t, "the first try", box.takeBack(b), true)
	is(t, "the second try", box.takeBack(b), false)
	is(t, "whether the others wait", slices.Equal(box.waiting, []*pending{a, c}), true)
}

func TestACallerThatLeavesASentCallChangesNothingInItsRetry(t *testing.T) {
	s := newSharing(t)
	first := s.occupy()
	ctx, cancel := context.WithCancel(t.Context())
	message := Message{Body: []byte("old"), Attributes: map[string]string{"key": "old"}}
	leaving, staying := s.enqueue(ctx, message), s.enqueueAll("b")[0]
	first.answer <- nil
	call := s.expect("old", "b")
	cancel()
	leaving.fails(t, connect.CodeCanceled, maybeStored)
	copy(message.Body, "new")
	message.Attributes["key"] = "new"
	call.answer <- errUnknownOutcome
	s.expect("old", "b").answer <- nil
	staying.succeeds(t)
	is(t, "whether the retry is identical", proto.Equal(s.server.calls[1], s.server.calls[2]), true)
}

func TestASharedCallIsCancelledWhenAllItsCallersHaveLeft(t *testing.T) {
	s := newSharing(t)
	first := s.occupy()
	ctx, cancel := context.WithCancel(t.Context())
	s.enqueue(ctx, Message{})
	s.enqueue(ctx, Message{})
	first.answer <- nil
	call := s.expect("", "")
	cancel()
	soon(t, "the cancel", func() { <-call.ctx.Done() })
	s.expectIdle()
}

func TestACallerThatLeavesDuringAnOutageIsNotSentAfterIt(t *testing.T) {
	s := newSharing(t)
	var isUp atomic.Bool
	connection := dualStack(t, &Profile{Transport: "http2",
		URL: strings.Replace(listening(t, s.server.handler()), "127.0.0.1", "localhost", 1)})
	connection.resolve = func(ctx context.Context, network, _ string) ([]netip.Addr, error) {
		if !isUp.Load() {
			return nil, &net.DNSError{Err: "no such host"}
		}
		return []netip.Addr{netip.MustParseAddr("127.0.0.1")}, nil
	}
	s.client = newClient(connection)
	defer s.client.Close()
	hasFailed := func() bool {
		s.client.outboxes.mutex.Lock()
		defer s.client.outboxes.mutex.Unlock()
		box := s.client.outboxes.byTarget[target{name: "q"}]
		return box != nil && box.failure != nil
	}
	firstCtx, cancelFirst := context.WithCancel(t.Context())
	s.start(firstCtx, "q", Message{})
	until(t, "an attempt has failed", hasFailed)
	expired, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	err := s.start(expired, "q", Message{}).fails(t, connect.CodeUnavailable, notStored)
	if !strings.Contains(err.Message, "no such host") {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(t.Context())
	leaving, staying := s.enqueue(ctx, Message{Body: []byte("a")}), s.enqueueAll("b")[0]
	cancelFirst()
	until(t, "both are in a call", func() bool { return s.waiting() == 0 })
	cancel()
	leaving.fails(t, connect.CodeCanceled, notStored)
	isUp.Store(true)
	s.expect("b").answer <- nil
	staying.succeeds(t)
}

func TestTheDefaultDeadlineOfAWaitingPublishDoesNotCountTransfers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		box, began := &outbox{mutex: new(sync.Mutex)}, time.Now()
		own := &pending{ctx: t.Context(), defaultDeadline: began.Add(Deadline), done: make(chan struct{})}
		call, cancel := withDeadline(t.Context(), Deadline, box)
		defer cancel()
		time.AfterFunc(time.Second, func() { budgetOf(call).postpone(time.Minute) })
		box.wait(own)
		is(t, "the wait", time.Since(began), Deadline+time.Minute)
		is(t, "the code", CodeOf(own.outcome.err), connect.CodeDeadlineExceeded)
	})
}

func TestCloseWaitsForPublishesThatAreNotInACallYet(t *testing.T) {
	waitForWrites(t, bound)
	s := newSharing(t)
	first, waiting := s.occupy(), s.enqueueAll("a")[0]
	var closing sync.WaitGroup
	closing.Go(func() { _ = s.client.Close() })
	until(t, "Close waits for writes", func() bool {
		return strings.Contains(goroutines(), "(*writes).ended")
	})
	first.answer <- nil
	s.expect("a").answer <- nil
	waiting.succeeds(t)
	closing.Wait()
}

func TestEachMessageOfASharedCallHasItsOwnSpan(t *testing.T) {
	exporting().Reset()
	s := newSharing(t)
	first, all := s.occupy(), s.enqueueAll("a", "b")
	first.answer <- nil
	s.expect("a", "b").answer <- nil
	all[0].succeeds(t)
	all[1].succeeds(t)
	ids := map[string]string{}
	for _, span := range exporting().GetSpans() {
		ids[header(span)] = attributesOf(span)
	}
	messages := s.server.calls[1].GetMessages()
	for i, message := range messages {
		got := ids[message.GetAttributes()["traceparent"]]
		if !strings.Contains(got, fmt.Sprint("id=", i+1)) {
			t.Fatal(i, got)
		}
	}
	is(t, "the trace of the call", s.server.traces["Publish"], messages[0].GetAttributes()["traceparent"])
}
