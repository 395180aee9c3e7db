package bbq

import (
	"context"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"connectrpc.com/connect"
	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/types/known/durationpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// The timeout for events that must happen. A passing test never waits this long.
const bound = time.Minute

// streamReset in outgoing ends a subscription with RST_STREAM INTERNAL_ERROR, as Envoy does when it loses the
// server.
var streamReset = &bbqv1.SubscribeResponse{}

// server is a fake QueueService that accepts every call unless a test overrides its behavior.
type server struct {
	bbqv1connect.UnimplementedQueueServiceHandler

	admin bbqv1connect.AdminServiceHandler

	mutex     sync.Mutex
	published [][]string
	// calls records every Publish request, including failed ones.
	calls   []*bbqv1.PublishRequest
	settled []string
	// extended records the extensions, and leaves what had been settled whenever a session was left.
	extended []string
	leaves   [][]string
	onExtend func(context.Context) error
	// extendFailures are the failures in every response to Extend.
	extendFailures []*bbqv1.ReceiptFailure
	// rejectsAcks makes every ack fail for this reason.
	rejectsAcks bbqv1.ReceiptFailureReason
	// subscribed records the other Subscribe requests, in order.
	subscribed []*bbqv1.SubscribeRequest
	onPublish  func(context.Context, []*bbqv1.Message) error
	onReceive  func(context.Context)
	onSettle   func(context.Context) error
	onTransact func(*bbqv1.TransactRequest) error
	received   *bbqv1.ReceiveRequest
	// outgoing feeds the subscriptions. nil ends one, and an error in refusing ends them all.
	outgoing chan *bbqv1.SubscribeResponse
	// traces records the trace of each call, by method name.
	traces   map[string]string
	refusing error
	// replace ends the latest stream of each session.
	replace map[string]context.CancelFunc
	// acceptsUDP filters the datagrams to the server. It may be nil.
	acceptsUDP func(size int, from net.Addr) bool
}

func newServer() *server {
	return &server{
		admin:    bbqv1connect.UnimplementedAdminServiceHandler{},
		outgoing: make(chan *bbqv1.SubscribeResponse, 1000),
		traces:   map[string]string{},
		replace:  map[string]context.CancelFunc{},
	}
}

func (s *server) Publish(ctx context.Context, request *bbqv1.PublishRequest) (*bbqv1.PublishResponse, error) {
	s.trace(ctx)
	s.mutex.Lock()
	s.calls = append(s.calls, request)
	s.mutex.Unlock()
	if s.onPublish != nil {
		if err := s.onPublish(ctx, request.GetMessages()); err != nil {
			return nil, err
		}
	}
	response := &bbqv1.PublishResponse{}
	var bodies []string
	for i, message := range request.GetMessages() {
		bodies = append(bodies, string(message.GetBody()))
		response.Results = append(response.Results, &bbqv1.PublishResult{Sequence: uint64(i + 1)})
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.published = append(s.published, bodies)
	return response, nil
}

func (s *server) Subscribe(
	ctx context.Context, request *bbqv1.SubscribeRequest,
	stream *connect.ServerStream[bbqv1.SubscribeResponse],
) error {
	s.mutex.Lock()
	if replace := s.replace[request.GetSession()]; replace != nil {
		replace()
	}
	replaced, replace := context.WithCancel(context.Background())
	s.replace[request.GetSession()] = replace
	if request.GetClosing() && len(request.GetReceipts()) == 0 {
		defer s.mutex.Unlock()
		s.leaves = append(s.leaves, slices.Clone(s.settled))
		return nil
	}
	s.subscribed = append(s.subscribed, request)
	refusing := s.refusing
	s.mutex.Unlock()
	if refusing != nil {
		return refusing
	}
	// Send the response headers as soon as the subscription is open.
	if err := stream.Send(nil); err != nil {
		return err
	}
	outgoing := s.outgoing
	if request.GetClosing() {
		outgoing = nil
	}
	for {
		select {
		case response := <-outgoing:
			if response == streamReset {
				panic(http.ErrAbortHandler)
			}
			if response == nil {
				return connect.NewError(connect.CodeUnavailable, errors.New("going away"))
			}
			if err := stream.Send(response); err != nil {
				return err
			}
		case <-replaced.Done():
			return rejection(connect.CodeAborted, "SESSION_TAKEN")
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

func (s *server) subscriptions() []*bbqv1.SubscribeRequest {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Clone(s.subscribed)
}

// leftAfter waits until a session is left, and checks what had been settled by then, in any order.
func (s *server) leftAfter(t *testing.T, expected ...string) {
	t.Helper()
	var leaves [][]string
	until(t, "the session is left", func() bool {
		s.mutex.Lock()
		defer s.mutex.Unlock()
		leaves = s.leaves
		return len(leaves) > 0
	})
	slices.Sort(expected)
	same(t, "settled before leaving", slices.Sorted(slices.Values(leaves[0])), expected)
}

func (s *server) extensions() []string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Clone(s.extended)
}

func (s *server) Receive(ctx context.Context, request *bbqv1.ReceiveRequest) (*bbqv1.ReceiveResponse, error) {
	if s.onReceive != nil {
		s.onReceive(ctx)
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.received = request
	return &bbqv1.ReceiveResponse{}, nil
}

func (s *server) Ack(ctx context.Context, request *bbqv1.AckRequest) (*bbqv1.AckResponse, error) {
	response := &bbqv1.AckResponse{}
	if s.rejectsAcks != 0 {
		failure := &bbqv1.ReceiptFailure{Receipt: request.GetReceipts()[0], Reason: s.rejectsAcks}
		response.Failures = append(response.Failures, failure)
	}
	return response, s.settle(ctx, "ack", request.GetReceipts())
}

func (s *server) Nack(ctx context.Context, request *bbqv1.NackRequest) (*bbqv1.NackResponse, error) {
	how := "nack"
	if request.GetDeadLetter() {
		how = "dead-letter"
	}
	if request.GetSnooze() {
		how = "snooze"
	}
	if request.GetDelay() != nil {
		how += " for " + request.GetDelay().AsDuration().String()
	}
	if request.GetUnstarted() {
		how = "unstarted"
	}
	if request.GetReason() != "" {
		firstLine, _, _ := strings.Cut(request.GetReason(), "\n")
		how += fmt.Sprintf(" %q", firstLine)
	}
	return &bbqv1.NackResponse{}, s.settle(ctx, how, request.GetReceipts())
}

func (s *server) Extend(ctx context.Context, request *bbqv1.ExtendRequest) (*bbqv1.ExtendResponse, error) {
	s.mutex.Lock()
	for _, receipt := range request.GetReceipts() {
		s.extended = append(s.extended, receipt+" by "+request.GetLeaseDuration().AsDuration().String())
	}
	s.mutex.Unlock()
	if s.onExtend != nil {
		if err := s.onExtend(ctx); err != nil {
			return nil, err
		}
	}
	return &bbqv1.ExtendResponse{Failures: s.extendFailures}, nil
}

func (s *server) Transact(
	ctx context.Context, request *bbqv1.TransactRequest,
) (*bbqv1.TransactResponse, error) {
	if s.onTransact != nil {
		if err := s.onTransact(request); err != nil {
			return nil, err
		}
	}
	how := "ack"
	for _, publish := range request.GetPublishes() {
		how += " and publish " + string(publish.GetMessages()[0].GetBody()) + " to " + publish.GetQueue() +
			publish.GetTopic()
	}
	return &bbqv1.TransactResponse{}, s.settle(ctx, how, request.GetAcks()[0].GetReceipts())
}

// trace records the trace that a call belongs to.
func (s *server) trace(ctx context.Context) {
	call, _ := connect.CallInfoForHandlerContext(ctx)
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.traces[path.Base(call.Spec().Procedure)] = call.RequestHeader().Get("traceparent")
}

func (s *server) settle(ctx context.Context, how string, receipts []string) error {
	s.trace(ctx)
	if s.onSettle != nil {
		if err := s.onSettle(ctx); err != nil {
			return err
		}
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, receipt := range receipts {
		s.settled = append(s.settled, how+" "+receipt)
	}
	return nil
}

func (s *server) settlements() []string {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Clone(s.settled)
}

// has waits for a settlement.
func (s *server) has(t *testing.T, settlement string) {
	t.Helper()
	until(t, settlement, func() bool { return slices.Contains(s.settlements(), settlement) })
}

// hasOnly waits for these settlements in any order, and checks that there are no others.
func (s *server) hasOnly(t *testing.T, expected ...string) {
	t.Helper()
	slices.Sort(expected)
	until(t, strings.Join(expected, ", "), func() bool { return len(s.settlements()) >= len(expected) })
	settled := s.settlements()
	slices.Sort(settled)
	same(t, "settled", settled, expected)
}

// deliver sends one response; an empty receipt is a message of an at-most-once queue.
func (s *server) deliver(receipts ...string) { s.deliverFor(time.Hour, receipts...) }

func (s *server) deliverFor(lease time.Duration, receipts ...string) {
	response := &bbqv1.SubscribeResponse{}
	for i, receipt := range receipts {
		response.Deliveries = append(response.Deliveries, &bbqv1.Delivery{
			Receipt: receipt, Sequence: uint64(i), Message: &bbqv1.Message{Body: []byte(receipt)},
			LeaseRemaining: durationpb.New(lease), LeaseDuration: durationpb.New(lease),
		})
	}
	s.outgoing <- response
}

// markLost tells the consumer that it has lost a lease.
func (s *server) markLost(receipt, reason string) {
	number := bbqv1.ReceiptFailureReason_value["RECEIPT_FAILURE_REASON_"+reason]
	lost := &bbqv1.ReceiptFailure{Receipt: receipt, Reason: bbqv1.ReceiptFailureReason(number)}
	s.outgoing <- &bbqv1.SubscribeResponse{Lost: []*bbqv1.ReceiptFailure{lost}}
}

func rejection(code connect.Code, reason string) error {
	err := connect.NewError(code, errors.New("refused as "+reason))
	detail, failed := connect.NewErrorDetail(&errdetails.ErrorInfo{Reason: reason, Domain: "bbq.v1"})
	if failed != nil {
		return failed
	}
	err.AddDetail(detail)
	return err
}

// serve runs the server over plaintext HTTP/2 until the test ends, and returns a client.
func (s *server) serve(t *testing.T) *Client {
	t.Helper()
	return connected(t, &Profile{URL: listening(t, s.handler())})
}

// listening serves a handler over plaintext HTTP/2 and returns its URL.
func listening(t *testing.T, handler http.Handler) string {
	t.Helper()
	over := httptest.NewUnstartedServer(handler)
	over.Config.Protocols = new(http.Protocols)
	over.Config.Protocols.SetUnencryptedHTTP2(true)
	over.Start()
	t.Cleanup(over.Close)
	return over.URL
}

func (s *server) handler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle(bbqv1connect.NewQueueServiceHandler(s))
	mux.Handle(bbqv1connect.NewAdminServiceHandler(s.admin))
	return mux
}

// pair binds TCP and UDP to the same port number.
func pair(t *testing.T) (net.Listener, net.PacketConn) {
	t.Helper()
	for {
		tcp, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		// Another process may have this UDP port.
		if udp, err := net.ListenPacket("udp", tcp.Addr().String()); err == nil {
			t.Cleanup(func() { _ = udp.Close() })
			return tcp, udp
		}
		_ = tcp.Close()
	}
}

// serveTLS runs the server over HTTP/2 with TLS. Calling the returned function, at most once, adds HTTP/3 on
// the same port. Until then UDP gets no response.
func (s *server) serveTLS(t *testing.T) (*Profile, func() (stop func())) {
	t.Helper()
	tcp, udp := pair(t)
	if s.acceptsUDP != nil {
		udp = filteredConn{udp, s.acceptsUDP}
	}
	over := httptest.NewUnstartedServer(s.handler())
	_ = over.Listener.Close()
	over.Listener = tcp
	over.EnableHTTP2 = true
	over.StartTLS()
	t.Cleanup(over.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: over.Certificate().Raw})
	serveHTTP3 := func() func() {
		config := http3.ConfigureTLSConfig(&tls.Config{Certificates: over.TLS.Certificates})
		over := &http3.Server{Handler: s.handler(), TLSConfig: config,
			QUICConfig: &quic.Config{MaxIdleTimeout: time.Hour}}
		go func() { _ = over.Serve(udp) }()
		return func() {
			_ = over.Close()
			_ = udp.Close()
		}
	}
	return &Profile{URL: over.URL, CA: string(ca)}, serveHTTP3
}

// openClients counts the clients from connected, each of which has goroutines while it is open.
var openClients int

// connected returns a client that is closed, and checked for leaked goroutines, when the test ends.
func connected(t *testing.T, profile *Profile) *Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	client, err := profile.Connect(ctx)
	if err != nil {
		t.Fatal(err)
	}
	openClients++
	t.Cleanup(func() {
		_ = client.Close()
		if openClients--; openClients == 0 {
			until(t, "all goroutines of the client have ended", func() bool { return goroutines() == "" })
		}
	})
	return client
}

// goroutines returns the stacks of the goroutines that run client code, not test code.
func goroutines() string {
	stacks := make([]byte, 1<<20)
	stacks = stacks[:runtime.Stack(stacks, true)]
	_, file, _, _ := runtime.Caller(0)
	here := strings.TrimSuffix(file, "server_test.go")
	var ours []string
	for stack := range strings.SplitSeq(string(stacks), "\n\n") {
		if strings.Contains(stack, here) && !strings.Contains(stack, "_test.go") {
			ours = append(ours, stack)
		}
	}
	return strings.Join(ours, "\n\n")
}

func next(t *testing.T, subscription *Subscription) *Delivery {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	delivery, err := subscription.Next(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return delivery
}

func until(t *testing.T, what string, fact func() bool) {
	t.Helper()
	for end := time.Now().Add(bound); !fact(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s\n%s", what, goroutines())
		}
	}
}

// soon fails the test if do does not return within the timeout.
func soon(t *testing.T, what string, do func()) {
	t.Helper()
	done := make(chan struct{})
	go func() {
		defer close(done)
		do()
	}()
	select {
	case <-done:
	case <-time.After(bound):
		t.Fatalf("%s: not within %v", what, bound)
	}
}

func same(t *testing.T, what string, actual, expected []string) {
	t.Helper()
	if !slices.Equal(actual, expected) {
		t.Fatalf("%s: %s, not %s", what, strings.Join(actual, ", "), strings.Join(expected, ", "))
	}
}
