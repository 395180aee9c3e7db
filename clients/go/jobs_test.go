package bbq

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func fillWithIDs(t *testing.T, client *Client, queue string, ids ...string) {
	var messages []Message
	for _, id := range ids {
		messages = append(messages, Message{ID: id})
	}
	must(client.PublishAll(t.Context(), queue, messages...))
}

func outcomeOf(t *testing.T, client *Client, queue, id string) MessageStatus {
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	return must(client.WaitForMessage(ctx, queue, id))
}

func TestAWaitingMessageIsKeptReplacedAndCancelledByItsID(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue, date := newQueue(t, client), time.Now().AddDate(1, 0, 0).Truncate(time.Second).UTC()
	is(t, "the first", must(client.Publish(ctx, queue, Message{ID: "a"})), Published{1, false, ""})
	is(t, "the second", must(client.Publish(ctx, queue, Message{ID: "a"})), Published{1, true, ""})
	check(client.CreateTopic(ctx, "of-"+queue))
	check(client.CreateBinding(ctx, "of-"+queue, Binding{Queue: queue}))
	routed := must(client.PublishToTopic(ctx, "of-"+queue, "", Message{ID: "a"}))
	is(t, "through a topic", routed[0], Routed{queue, 1, true})

	must(client.Publish(ctx, queue, Message{ID: "a", Replace: true, DeliverAt: date}))
	status := must(client.GetMessage(ctx, queue, "a"))
	is(t, "the status", fmt.Sprint(status.State, status.Finished(), status.Sequence), "scheduled false 2")
	is(t, "the time", status.ReadyAt.Sub(date).Truncate(bound), 0)
	cancellation := must(client.CancelMessage(ctx, queue, "a"))
	is(t, "the cancellation", fmt.Sprint(cancellation.Result, cancellation.Status.Finished()), "cancelled true")
	is(t, "the older outcome", must(client.ListOutcomes(ctx, queue, 10))[1].State, StateReplaced)
	is(t, "limited outcomes", len(must(client.ListOutcomes(ctx, queue, 1))), 1)

	for _, err := range []error{errorOf(client.GetMessage(ctx, queue, "b")),
		errorOf(client.WaitForMessage(ctx, queue, "b")), errorOf(client.CancelMessage(ctx, queue, "b"))} {
		is(t, fmt.Sprint(err), errors.Is(err, ErrMessageNotFound), true)
	}
}

func TestAStatusHasTheEarlierErrorsAndThePause(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue := newQueue(t, client)
	must(client.Publish(ctx, queue, Message{ID: "a", Kind: "mail"}))
	for _, reason := range []Reason{"refused", "busy"} {
		check(must(client.Receive(ctx, queue, 1, 20*time.Second))[0].Nack(ctx, Delay(0), reason))
	}
	status := must(client.GetMessage(ctx, queue, "a"))
	is(t, "the number of earlier errors", len(status.EarlierErrors), 1)
	is(t, "the errors", [2]string{status.EarlierErrors[0].Error, status.LastError}, [2]string{"refused", "busy"})
	is(t, "the time is missing", status.EarlierErrors[0].FailedAt.IsZero(), false)
	is(t, "no pause", status.Pause, nil)

	must(client.Admin.UpdateHold(ctx,
		&bbqv1.UpdateHoldRequest{Queue: queue, Kind: "mail", Paused: new(true), PauseDuration: duration(time.Hour)}))
	pause := must(client.GetMessage(ctx, queue, "a")).Pause
	is(t, "what is paused", [2]string{pause.Kind, pause.FairnessKey}, [2]string{"mail", ""})
	is(t, "the length", pause.PausedUntil.Sub(pause.PausedAt), time.Hour)
}

func TestTheKindOutlivesTheMessageWhichCanBeInspectedUntilItsAck(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue := newQueue(t, client)
	must(client.Publish(ctx, queue, Message{Body: []byte("body"), ID: "a", Kind: "mail"}))
	message := must(client.InspectMessage(ctx, queue, "a")).Message
	is(t, "the message", string(message.Body)+" "+message.Kind, "body mail")

	job := must(client.Receive(ctx, queue, 1, time.Minute))[0]
	is(t, "the delivery's kind", job.Kind, "mail")
	check(job.Ack(ctx))
	details := must(client.InspectMessage(ctx, queue, "a"))
	is(t, "the outcome's kind", details.Status.Kind, "mail")
	is(t, "the acked message", details.Message, nil)
}

func TestPublishesOfOneIDOrOfOneOrderingKeyBehindItKeepTheirOrder(t *testing.T) {
	ctx := t.Context()
	proxy, client := proxied(t)
	queue, held, released := newQueue(t, client, ByKey), make(chan struct{}), make(chan struct{})
	proxy.once("Publish", func(c call) {
		close(held)
		<-released
		c.forward()
	})
	publisher := client.Publisher(queue, MaxCalls(8))
	older := must(publisher.Publish(ctx, Message{ID: "a", Replace: true, OrderingKey: "j"}))
	receive(t, held)
	newer := must(publisher.Publish(ctx, Message{ID: "a", Replace: true, OrderingKey: "k"}))
	later := must(publisher.Publish(ctx, Message{OrderingKey: "k"}))
	other := must(publisher.Publish(ctx, Message{ID: "b", OrderingKey: "l"}))
	must(other.Wait(ctx))
	close(released)
	for i, confirmation := range []*Confirmation{other, older, newer, later} {
		is(t, "the sequence", must(confirmation.Wait(ctx)).Sequence, uint64(i+1))
	}
}

type panicsAsJSON struct{}

func (panicsAsJSON) MarshalJSON() ([]byte, error) { panic("no JSON") }

func TestAResultComesWithTheAckAndABadOneDoesNotFailTheJob(t *testing.T) {
	logs := logged(t)
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	cases := map[string]struct {
		value  any
		result string
	}{
		"bytes": {[]byte{0, 255}, "\x00\xff"}, "text": {"é", "é"}, "json": {[]int{1, 2}, "[1,2]"}, "nil": {},
		"NaN": {value: math.NaN()}, "panics": {value: panicsAsJSON{}}, "": {value: panicsAsJSON{}},
		"large": {value: make([]byte, 5<<20)},
	}
	for id := range cases {
		fillWithIDs(t, client, queue, id)
	}
	defer begin(t, client, queue, func(_ context.Context, job *Delivery) error {
		job.SetResult(cases[job.ID].value)
		return nil
	})()
	counts(t, client, queue, 0, 0)
	for id, expected := range cases {
		if id == "" {
			continue
		}
		status := outcomeOf(t, client, queue, id)
		is(t, id, fmt.Sprint(status.State, status.Attempts), "succeeded 1")
		is(t, id, string(status.Result), expected.result)
		is(t, id, status.ResultDropped, id == "large")
	}
	is(t, "warnings", logs.lines("a result is dropped"), 3)
	for _, beat := range proxy.seen("Heartbeat") {
		is(t, "a heartbeat is small", len(beat.body) < 20_000, true)
	}
	is(t, "a late cancel", must(client.CancelMessage(t.Context(), queue, "text")).Result, CancelTooLate)
}

func TestAResultAfterTheAckIsLogged(t *testing.T) {
	logs := logged(t)
	_, client := proxied(t)
	queue := newQueue(t, client)
	fillWithIDs(t, client, queue, "late")
	done := make(chan error, 1)
	defer begin(t, client, queue, func(ctx context.Context, job *Delivery) error {
		err := job.Ack(ctx)
		job.SetResult("late")
		done <- err
		return nil
	})()
	is(t, "the ack", <-done, nil)
	is(t, "warnings", logs.lines("before you settle"), 1)
}

func TestManyResultsAndMuchProgressAreSpreadOverHeartbeats(t *testing.T) {
	ctx := t.Context()
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	var ids []string
	for i := range 100 {
		ids = append(ids, fmt.Sprint(i))
	}
	fillWithIDs(t, client, queue, ids...)
	subscription := client.Subscribe(ctx, queue)
	var jobs []*Delivery
	for range ids {
		jobs = append(jobs, next(t, subscription))
	}
	for _, job := range jobs {
		check(job.ReportProgress(make([]byte, progressBytesMax)))
	}
	for _, id := range ids {
		until(t, "there is progress", func() bool { return must(client.GetMessage(ctx, queue, id)).Progress != nil })
	}
	release := proxy.hold("Heartbeat")
	for _, job := range jobs {
		job.SetResult(make([]byte, resultBytesMax))
		job.AckLater(ctx)
	}
	release()
	is(t, "the last result", len(outcomeOf(t, client, queue, jobs[99].ID).Result), resultBytesMax)
	for _, beat := range proxy.seen("Heartbeat") {
		progress := decode(beat, new(bbqv1.HeartbeatRequest)).GetProgress()
		is(t, "a heartbeat is small", len(beat.body) < 256<<10 && len(progress) < len(ids), true)
	}
}

func TestAWatcherSeesProgressAlthoughItsHeartbeatFailsOnce(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	proxy, client := proxied(t)
	queue := newQueue(t, client, LeaseDuration(time.Hour))
	fillWithIDs(t, client, queue, "a")
	job := next(t, client.Subscribe(ctx, queue))
	is(t, "not JSON", CodeOf(job.ReportProgress(func() {})), connect.CodeInvalidArgument)
	var seen []string
	for status, err := range client.WatchMessage(ctx, queue, "a") {
		check(err)
		if seen = append(seen, fmt.Sprintf("%v %s", status.State, status.Progress)); len(seen) == 1 {
			proxy.once("Heartbeat", answer(http.StatusBadGateway))
			check(job.ReportProgress(20))
		} else {
			check(job.Ack(ctx))
		}
	}
	same(t, "the statuses", seen, []string{"running ", "running 20", "succeeded "})
	for _, beat := range proxy.seen("Heartbeat") {
		request := decode(beat, new(bbqv1.HeartbeatRequest))
		is(t, "it waited for a renewal", request.GetProgress() != nil && request.GetRenewal() != nil, false)
	}
}

func TestACancelledHandlerKeepsItsLeaseAndItsResultSettlesTheMessage(t *testing.T) {
	ctx, logs := t.Context(), logged(t)
	proxy, client := proxied(t)
	queue := newQueue(t, client, LeaseDuration(3*time.Second))
	fillWithIDs(t, client, queue, "stops", "finishes", "unstarted")
	started, causes, mayEnd := make(chan string, 3), make(chan error, 3), make(chan struct{})
	end := begin(t, client, queue, func(ctx context.Context, job *Delivery) error {
		started <- job.ID
		<-ctx.Done()
		causes <- context.Cause(ctx)
		<-mayEnd
		if job.ID == "stops" {
			return ctx.Err()
		}
		job.SetResult(job.CancelRequested())
		return nil
	}, Concurrency(2), MaxInFlight(3))
	running := []string{receive(t, started), receive(t, started)}
	counts(t, client, queue, 0, 3)
	must(client.CancelMessage(ctx, queue, "unstarted"))
	is(t, "unstarted", outcomeOf(t, client, queue, "unstarted").State, StateCancelled)

	for _, id := range running {
		is(t, id, must(client.CancelMessage(ctx, queue, id)).Result, CancelRequested)
		is(t, "the cause", receive(t, causes), ErrCancelled)
	}
	earlier := len(proxy.seen("Heartbeat"))
	until(t, "both leases are renewed", func() bool {
		return slices.ContainsFunc(proxy.seen("Heartbeat")[earlier:], func(c call) bool {
			return len(decode(c, new(bbqv1.HeartbeatRequest)).GetRenewal().GetReceipts()) == 2
		})
	})
	close(mayEnd)
	is(t, "stops", outcomeOf(t, client, queue, "stops").State, StateCancelled)
	is(t, "finishes", string(outcomeOf(t, client, queue, "finishes").Result), "true")
	end()
	is(t, "later starts", len(started), 0)
	is(t, "logged failures", logs.lines("handler"), 0)
}

func TestACancelThatMissesTheStreamComesWithTheNextRenewal(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client, LeaseDuration(6*time.Second))
	fillWithIDs(t, client, queue, "a")
	subscription := client.Subscribe(t.Context(), queue)
	job := next(t, subscription)
	proxy.hold("Subscribe")
	subscription.consumer.Lock()
	subscription.session.stream.cancel(nil)
	subscription.consumer.Unlock()
	proxy.sees(t, 2, "Subscribe")
	must(client.CancelMessage(t.Context(), queue, "a"))
	until(t, "the consumer knows", job.CancelRequested)
}

func TestAPolledDeliveryReportsThroughItsExtensionAckOrTransaction(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue := newQueue(t, client, LeaseDuration(time.Hour))
	fillWithIDs(t, client, queue, "a", "b", "c", "waits")
	jobs := must(client.Receive(ctx, queue, 3, 0))
	must(client.CancelMessage(ctx, queue, "a"))
	check(jobs[0].ReportProgress("row 3"))
	check(jobs[0].Extend(ctx, 0))
	is(t, "the progress", string(must(client.GetMessage(ctx, queue, "a")).Progress), "row 3")
	is(t, "the cancel", jobs[0].CancelRequested(), true)
	for _, job := range jobs {
		job.SetResult(job.ID)
	}
	check(jobs[0].Ack(ctx))
	is(t, "a duplicate", must(jobs[1].AckAndPublishAll(ctx, queue, Message{ID: "waits"}))[0].Duplicate, true)
	for _, id := range []string{"a", "b"} {
		is(t, "the result", string(must(client.GetMessage(ctx, queue, id)).Result), id)
	}
	is(t, "republished", must(jobs[2].AckAndPublishAll(ctx, queue, jobs[2].Message))[0].Duplicate, false)
	is(t, "its state", must(client.GetMessage(ctx, queue, "c")).State, StateReady)
}

func TestAWaitEndsAtItsDeadlineOrAtCloseAndOutlastsFailures(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fillWithIDs(t, client, queue, "a", "b")
	for _, hook := range []func(call){nil, answer(http.StatusBadGateway)} {
		proxy.on("GetMessage", hook)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		err := errorOf(client.WaitForMessage(ctx, queue, "a"))
		cancel()
		is(t, fmt.Sprint(err), errors.Is(err, context.DeadlineExceeded), true)
	}
	waitFor := func(id string) func() error {
		asked := make(chan struct{})
		proxy.once("GetMessage", func(c call) {
			refuse(connect.CodeUnavailable, "NO_LEADER")(c)
			close(asked)
		})
		defer receive(t, asked)
		return background(t, func() error { return errorOf(client.WaitForMessage(t.Context(), queue, id)) })
	}
	wait := waitFor("a")
	must(client.CancelMessage(t.Context(), queue, "a"))
	check(wait())
	wait = waitFor("b")
	check(client.Close())
	is(t, "closed", errors.Is(wait(), ErrClosed), true)
}

func TestAWaitPausesForAsLongAsTheServerAsks(t *testing.T) {
	proxy, client := proxied(t)
	busy := must(proto.Marshal(&bbqv1.GetMessageResponse{RetryAfter: duration(time.Hour),
		Status: &bbqv1.MessageStatus{State: bbqv1.JobState_JOB_STATE_READY, Version: 1}}))
	proxy.on("GetMessage", func(c call) {
		c.writer.Header().Set("Content-Type", "application/grpc")
		c.writer.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
		_, _ = c.writer.Write(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(busy))), busy...))
	})
	ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	is(t, "the code", CodeOf(errorOf(client.WaitForMessage(ctx, "q", "a"))), connect.CodeDeadlineExceeded)
	is(t, "it asked again", len(proxy.seen("GetMessage")) > 1, false)
}

func TestAScheduleWithAnIDRunsOnRequestButNotBesideItsLastRun(t *testing.T) {
	ctx, client := t.Context(), direct(t)
	queue := newQueue(t, client)
	spec := ScheduleSpec{Cron: "@daily", Queue: queue, Paused: true, Message: Message{ID: "run"}}
	must(client.EnsureSchedule(ctx, queue, spec))
	is(t, "the first run", must(client.RunSchedule(ctx, queue)), Published{1, false, ""})
	is(t, "the second run", must(client.RunSchedule(ctx, queue)), Published{1, true, ""})
	spec.Message.Replace = true
	updated := must(client.EnsureSchedule(ctx, queue, spec)).Spec.Message
	is(t, "the message", updated.ID == "run" && updated.Replace, true)
	is(t, "a replacing run", must(client.RunSchedule(ctx, queue)), Published{2, false, ""})
}

func TestALongProgressIsCutBetweenCharacters(t *testing.T) {
	job := &Delivery{Message: Message{ID: "a"}, Receipt: "r"}
	for report, kept := range map[string]string{
		strings.Repeat("x", 1024):      strings.Repeat("x", 1024),
		strings.Repeat("x", 1025):      strings.Repeat("x", 1024),
		strings.Repeat("\x80", 2000):   strings.Repeat("\x80", 1021),
		"a" + strings.Repeat("😀", 300): "a" + strings.Repeat("😀", 255),
	} {
		check(job.ReportProgress(report))
		is(t, "the progress", string(job.progress), kept)
	}
}
