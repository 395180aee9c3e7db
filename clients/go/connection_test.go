package bbq

import (
	"context"
	"encoding/binary"
	"errors"
	"net/http"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestByDefaultPlaintextIsAllowedOnlyOnLoopback(t *testing.T) {
	says(t, errorOf((&Profile{URL: "http://example.com"}).Connect(t.Context())),
		"unencrypted", "`allow_plaintext`", "BBQ_ALLOW_PLAINTEXT=true")
	says(t, errorOf((&Profile{URL: nowhere, Transport: "http3"}).Connect(t.Context())), "needs https")
}

func TestAllowPlaintextReachesAnyHostByItsNameWithoutCredentials(t *testing.T) {
	proxy := newProxy(t)
	proxy.on("Publish", func(c call) {
		c.request = c.request.Clone(c.request.Context())
		c.request.Header.Set("Authorization", "Bearer "+serverProfile.Token)
		c.forward()
	})
	// 0.0.0.0 does not count as loopback, but the kernel connects it to 127.0.0.1.
	url := strings.Replace(proxy.url, "127.0.0.1", "0.0.0.0", 1)
	client := connected(t, &Profile{URL: url, CA: "missing.pem", AllowPlaintext: true})
	must(client.Publish(t.Context(), newQueue(t, connected(t, &serverProfile)), Message{}))
	request := proxy.seen("Publish")[0].request
	is(t, "the origin", "http://"+request.Host, url)
	is(t, "authorization headers", len(request.Header.Values("Authorization")), 0)
}

func TestAllowPlaintextNeverAppliesToHTTPSOrDiscoveredNodes(t *testing.T) {
	for urls, expected := range map[string][]string{
		"http://a:1,http://[2001:db8::1]:1": {"http://a:1", "http://[2001:db8::1]:1"},
		"https://a:1":                       {"https://a:1", "https://b:2"},
	} {
		connection := must(newConnection(&Profile{URL: urls, Discovery: true, AllowPlaintext: true}))
		connection.discover(http.Header{nodesHeader: {"b:2"}})
		var nodes []string
		for _, node := range connection.nodes {
			nodes = append(nodes, node.String())
		}
		same(t, "the nodes", nodes, expected)
	}
}

func TestConnectWaitsForAServerAndThenNamesTheCause(t *testing.T) {
	logged(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := (&Profile{URL: nowhere}).Connect(ctx)
	is(t, "the context", ctx.Err(), context.DeadlineExceeded)
	is(t, "the code", CodeOf(err), connect.CodeUnavailable)
	says(t, err, nowhere, "bbq serve")
}

func TestALazyClientStartsWhileTheServerIsDown(t *testing.T) {
	client := connected(t, &Profile{URL: nowhere, Token: serverProfile.Token}, Lazy())
	client.connection.nodes = must((&Profile{URL: newProxy(t).url}).addresses())
	fill(t, client, newQueue(t, client), "a")
}

func TestAConnectionThatWasClosedBeforeItsFirstCallIsReplaced(t *testing.T) {
	_, client := proxied(t)
	unused := client.connection.current
	check(unused.conn.(*http2Conn).socket.Close())
	until(t, "the connection has ended", func() bool { return !unused.isUsable() })
	newQueue(t, client)
}

func TestATimeoutNamesThePreviousError(t *testing.T) {
	logged(t)
	obstacles := map[string]func(call){
		"no healthy upstream": func(c call) {
			failure := connect.NewError(connect.CodeUnavailable, "no healthy upstream")
			check(connecthttp.NewErrorWriter().Write(c.writer, c.request, failure))
		},
		"INTERNAL_ERROR": func(call) { panic(http.ErrAbortHandler) },
	}
	calls := map[string]func(ctx context.Context, client *Client, queue string) error{
		"UpdateQueue": func(ctx context.Context, client *Client, queue string) error {
			return client.EnsureQueue(ctx, queue)
		},
		"Publish": func(ctx context.Context, client *Client, queue string) error {
			return errorOf(client.Publish(ctx, queue, Message{}))
		},
		"GetMessage": func(ctx context.Context, client *Client, queue string) error {
			return errorOf(client.WaitForMessage(ctx, queue, "id"))
		},
		"Subscribe": func(ctx context.Context, client *Client, queue string) error {
			return errorOf(client.Subscribe(t.Context(), queue).Next(ctx))
		},
	}
	for cause, obstacle := range obstacles {
		for method, do := range calls {
			t.Run(method+" "+cause, func(t *testing.T) {
				proxy, client := proxied(t)
				queue := newQueue(t, direct(t))
				proxy.on(method, func(c call) {
					proxy.hold(method)
					obstacle(c)
				})
				ctx, expire := context.WithCancel(t.Context())
				wait := background(t, func() error { return do(expiring{ctx}, client, queue) })
				proxy.sees(t, 2, method)
				expire()
				err := wait()
				says(t, err, "no response within the deadline; previous error: ", cause)
				is(t, "a timeout", errors.Is(err, context.DeadlineExceeded), true)
			})
		}
	}
}

func TestATimeoutOfAnAckNamesThePreviousError(t *testing.T) {
	logged(t)
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	job := next(t, client.Subscribe(t.Context(), queue))
	before := len(proxy.seen("Heartbeat"))
	proxy.on("Heartbeat", answer(http.StatusBadGateway))
	defer proxy.on("Heartbeat", nil)
	ctx, expire := context.WithCancel(t.Context())
	wait := background(t, func() error { return job.Ack(expiring{ctx}) })
	proxy.sees(t, before+3, "Heartbeat")
	expire()
	says(t, wait(), "; previous error: ", "502")
}

func TestAnUntrustedCertificateFailsAtOnceAndBeatsARefusedConnection(t *testing.T) {
	for _, transport := range []string{transportHTTP2, transportHTTP3} {
		logs := logged(t)
		other, _ := selfSigned()
		profile := &Profile{URL: serverProfile.URL + ",https://127.0.0.1:1", CA: other, Transport: transport}
		says(t, errorOf(profile.Connect(t.Context())), "the profile's `ca`")
		is(t, "retries", logs.lines("retrying"), 0)
	}
}

func TestATransportFailureLeadsToTheNextAddress(t *testing.T) {
	first, second := newProxy(t), newProxy(t)
	client := connected(t, &Profile{URL: nowhere + "," + first.url + "," + second.url,
		Token: serverProfile.Token})
	queue := newQueue(t, client)
	first.on("Publish", answer(http.StatusNotFound))
	must(client.Publish(t.Context(), queue, Message{}))
	is(t, "calls of the first", len(first.seen("Publish")), 1)
	is(t, "calls of the second", len(second.seen("Publish")), 1)
}

func TestAStreamWithoutAResponseLeadsToTheNextAddress(t *testing.T) {
	logged(t)
	first, second := newProxy(t), newProxy(t)
	client := connected(t, &Profile{URL: first.url + "," + second.url, Token: serverProfile.Token})
	queue := newQueue(t, client)
	fill(t, client, queue, "a")
	first.hold("Subscribe")
	next(t, client.Subscribe(t.Context(), queue))
}

func TestOnlyDiscoveryAddsAddresses(t *testing.T) {
	for discovery, expected := range map[bool][]string{false: {"a:1"}, true: {"a:1", "c:3"}} {
		connection := must(newConnection(&Profile{URL: "https://a:1", Discovery: discovery}))
		connection.discover(http.Header{nodesHeader: {"b:2"}})
		connection.discover(http.Header{nodesHeader: {"c:3, a:1,:"}})
		var hosts []string
		for _, node := range connection.nodes {
			hosts = append(hosts, node.Host)
		}
		same(t, "the nodes", hosts, expected)
	}
}

func TestAfterALostAnswerOnlyIdempotentCallsAreRepeated(t *testing.T) {
	proxy, client := proxied(t)
	ctx, queue := t.Context(), newQueue(t, client)
	for _, method := range []string{"Publish", "Transact", "PurgeQueue", "DeleteQueue"} {
		proxy.once(method, call.loseAnswer)
	}
	is(t, "the sequence", must(client.Publish(ctx, queue, Message{})).Sequence, 1)
	check(must(client.Receive(ctx, queue, 1, 0))[0].AckAndPublish(ctx, queue, Message{}))
	counts(t, client, queue, 1, 0)

	_, err := client.Admin.PurgeQueue(ctx, &bbqv1.PurgeQueueRequest{Name: queue})
	says(t, err, "502")
	failure, _ := errors.AsType[*Error](err)
	is(t, "the code", failure.Code, connect.CodeUnavailable)
	is(t, "unprocessed", failure.Unprocessed(), false)
	is(t, "purges", len(proxy.seen("PurgeQueue")), 1)

	must(client.Admin.DeleteQueue(ctx, &bbqv1.DeleteQueueRequest{Name: queue}))
	_, err = client.Admin.DeleteQueue(ctx, &bbqv1.DeleteQueueRequest{Name: queue})
	is(t, "a second delete", CodeOf(err), connect.CodeNotFound)
}

func TestTheAttemptsOfAdminCallsAndCancellationsAreNumbered(t *testing.T) {
	proxy, client := proxied(t)
	ctx, queue := t.Context(), newQueue(t, client)
	must(client.Publish(ctx, queue, Message{ID: "job"}))
	proxy.once("CancelMessage", call.loseAnswer)
	proxy.once("DeleteQueue", call.loseAnswer)
	must(client.CancelMessage(ctx, queue, "job"))
	must(client.Admin.DeleteQueue(ctx, &bbqv1.DeleteQueueRequest{Name: queue}))

	header := func(method string, index int) string {
		return proxy.seen(method)[index].request.Header.Get("bbq-attempt")
	}
	for _, method := range []string{"CancelMessage", "DeleteQueue"} {
		id, _, _ := strings.Cut(header(method, 0), ".")
		same(t, method, []string{header(method, 0), header(method, 1)}, []string{id + ".1", id + ".2"})
	}
	is(t, "a shared ID", header("CancelMessage", 0) == header("DeleteQueue", 0), false)
	is(t, "Publish", header("Publish", 0), "")
}

func TestAnUnknownOutcomeStaysUnknownAfterARefusedRepeat(t *testing.T) {
	proxy, client := proxied(t)
	says(t, errorOf(client.Publish(t.Context(), "missing", Message{})), "; nothing was stored")
	proxy.once("Publish", answer(http.StatusBadGateway))
	says(t, errorOf(client.Publish(t.Context(), "missing", Message{})), "it is not known")
}

func TestGoAwayCostsNoRepeat(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	// net/http's server turns this header into a GOAWAY.
	proxy.on("Receive", func(c call) {
		c.writer.Header().Set("Connection", "close")
		c.forward()
	})
	for range 20 {
		used := client.connection.current
		// Receive is never repeated once it has been sent.
		must(client.Receive(t.Context(), queue, 1, 0))
		until(t, "GOAWAY has arrived", func() bool { return !used.isUsable() })
		must(client.Publish(t.Context(), queue, Message{}))
	}
	is(t, "publishes", len(proxy.seen("Publish")), 20)
}

// A call that crosses a GOAWAY is such a failure.
func TestOnlyTheFirstRepeatAfterATransportFailureIsImmediate(t *testing.T) {
	var retries backoff
	failure, later := transportFailure(serverDown, "", nil), time.Now().Add(time.Millisecond)
	is(t, "the first pause", retries.next(failure, later), 0)
	var total time.Duration
	for range 100 {
		total += retries.next(failure, later)
	}
	is(t, "whether later ones pause", total > time.Second, true)
	is(t, "the bound", retries.bound, time.Second)
}

func TestMoreStreamsThanAConnectionAllowsUseAnother(t *testing.T) {
	proxy, client := proxied(t)
	var open atomic.Int64
	proxy.on("Subscribe", func(c call) {
		open.Add(1)
		defer open.Add(-1)
		<-c.request.Context().Done()
	})
	// net/http's server allows 250.
	for range 260 {
		client.Subscribe(t.Context(), "q")
	}
	until(t, "all are open", func() bool { return open.Load() == 260 })
}

// resources counts goroutines, and on Linux open files.
func resources() (goroutines, files int) {
	entries, _ := os.ReadDir("/proc/self/fd")
	return runtime.NumGoroutine(), len(entries)
}

func TestClientsLeakNothingWhetherClosedOrDropped(t *testing.T) {
	queue := newQueue(t, direct(t))
	use := func(transport string) *Client {
		profile := serverProfile
		profile.Transport = transport
		client := must(profile.Connect(t.Context()))
		must(client.Publish(t.Context(), queue, Message{}))
		must(must(client.Publisher(queue).Publish(t.Context(), Message{})).Wait(t.Context()))
		subscription := client.Subscribe(t.Context(), queue)
		check(next(t, subscription).Ack(t.Context()))
		subscription.Close()
		return client
	}
	goroutinesBefore, filesBefore := resources()
	isClean := func() bool {
		goroutines, files := resources()
		return goroutines <= goroutinesBefore && files <= filesBefore
	}
	defer debug.SetGCPercent(debug.SetGCPercent(-1))
	for _, transport := range []string{transportHTTP2, transportHTTP3} {
		check(use(transport).Close())
		until(t, "a closed client has left nothing", isClean)
		for range 10 {
			use(transport)
		}
		until(t, "dropped clients have left nothing", func() bool {
			runtime.GC()
			return isClean()
		})
	}
}

func TestAGeneratedClientOutlivesItsDroppedClient(t *testing.T) {
	client := must(serverProfile.Connect(t.Context()))
	admin, collected := client.Admin, make(chan struct{})
	defer client.connection.close()
	runtime.AddCleanup(client, func(done chan struct{}) { close(done) }, collected)
	runtime.GC()
	receive(t, collected)
	must(admin.ListQueues(t.Context(), new(bbqv1.ListQueuesRequest)))
}

func TestCloseEndsLongPollsWaitsForWritesAndFailsLaterCalls(t *testing.T) {
	proxy, client := proxied(t)
	ctx, queue := t.Context(), newQueue(t, client)
	release := proxy.hold("Publish")
	polled := background(t, func() error { return errorOf(client.Receive(ctx, queue, 1, time.Minute)) })
	published := background(t, func() error { return errorOf(client.Publish(ctx, queue, Message{})) })
	proxy.sees(t, 1, "Receive")
	proxy.sees(t, 1, "Publish")
	closed := background(t, client.Close)
	is(t, "the poll has ended", errors.Is(polled(), ErrClosed), true)
	release()
	check(errors.Join(published(), closed()))
	for i, err := range []error{
		errorOf(client.Publish(ctx, queue, Message{})), errorOf(client.Subscribe(ctx, queue).Next(ctx)),
		client.Work(ctx, queue, func(context.Context, *Delivery) error { return nil }),
	} {
		if !errors.Is(err, ErrClosed) {
			t.Error(i, err)
		}
	}
}

func TestAResponseMayExceedTheDefaultLimitOfConnect(t *testing.T) {
	proxy, client := proxied(t)
	name := strings.Repeat("a", 5<<20)
	proxy.on("GetQueue", func(c call) {
		message := must(proto.Marshal(&bbqv1.GetQueueResponse{Queue: &bbqv1.Queue{Name: name}}))
		c.writer.Header().Set("Content-Type", "application/grpc")
		must(c.writer.Write(append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)))
		c.writer.Header().Set(http.TrailerPrefix+"Grpc-Status", "0")
	})
	response := must(client.Admin.GetQueue(t.Context(), &bbqv1.GetQueueRequest{Name: "q"}))
	is(t, "bytes of the name", len(response.GetQueue().GetName()), len(name))
}

func TestAProxysStatusIsAMisconfigurationButATruncatedResponseIsNot(t *testing.T) {
	proxy, client := proxied(t)
	kind := func(hook func(call)) failureKind {
		proxy.on("Heartbeat", hook)
		_, err := client.sessions.Heartbeat(t.Context(), new(bbqv1.HeartbeatRequest))
		failure, _ := errors.AsType[*Error](err)
		return failure.kind
	}
	is(t, "a status", kind(func(c call) {
		check(connecthttp.NewErrorWriter().Write(c.writer, c.request, connect.NewError(connect.CodeInvalidArgument, "")))
	}), misconfigured)
	is(t, "a truncated response", kind(func(c call) {
		c.writer.Header().Set("Content-Type", "application/grpc")
		must(c.writer.Write([]byte{0, 0, 0, 0, 9, 1}))
	}), serverDown)
}

func TestACallSendsTheCallersHeadersAndKeepsItsTokenFromThem(t *testing.T) {
	proxy, client := proxied(t)
	queue := newQueue(t, client)
	ctx, info := connect.NewClientContext(t.Context())
	info.RequestHeader().Set("X-Tenant", "a")
	must(client.Admin.GetQueue(ctx, &bbqv1.GetQueueRequest{Name: queue}))
	calls := proxy.seen("GetQueue")
	is(t, "the header", calls[len(calls)-1].request.Header.Get("X-Tenant"), "a")
	is(t, "the caller's headers", info.RequestHeader().Len(), 1)
}
