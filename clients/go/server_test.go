package bbq

// Test fixtures: one real server, a proxy that watches or disturbs the calls to it, and assertions.
// The conformance host has the scenarios that kill servers or need nginx, Envoy or a bad network.

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	stdlog "log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"connectrpc.com/connect/v2/connectproto"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/protobuf/proto"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// The timeout for events that must happen. A passing test never waits this long.
const bound = time.Minute

const nowhere = "http://127.0.0.1:1"

// serverProfile is the administrator's profile of the real server.
var serverProfile Profile

func TestMain(m *testing.M) {
	server := exec.Command(cmp.Or(os.Getenv("BBQ_BINARY"), "bbq"), "serve", "--ephemeral")
	stdin, stdout := must(server.StdinPipe()), must(server.StdoutPipe())
	check(server.Start())
	var ready struct{ Profile string }
	check(json.NewDecoder(stdout).Decode(&ready))
	serverProfile = *must(LoadProfile(ready.Profile))
	m.Run()
	check(stdin.Close())
	check(server.Wait())
}

var queues atomic.Int64

// newQueue creates a queue with a name of its own.
func newQueue(t *testing.T, client *Client, settings ...QueueSetting) string {
	name := fmt.Sprint("q", queues.Add(1))
	check(client.EnsureQueue(t.Context(), name, settings...))
	return name
}

func fill(t *testing.T, client *Client, queue string, bodies ...string) {
	for _, body := range bodies {
		must(client.PublishAll(t.Context(), queue, text(body)))
	}
}

func text(body string) Message { return Message{Body: []byte(body)} }

// counts waits until a queue has these numbers of ready and leased messages.
func counts(t *testing.T, client *Client, queue string, ready, leased uint64) {
	t.Helper()
	until(t, fmt.Sprint(ready, " are ready and ", leased, " leased"), func() bool {
		response := must(client.Admin.GetQueue(t.Context(), &bbqv1.GetQueueRequest{Name: queue}))
		stats := response.GetQueue().GetStats()
		return stats.GetReady() == ready && stats.GetLeased() == leased
	})
}

// direct returns a client of the real server.
func direct(t *testing.T) *Client { return connected(t, &serverProfile) }

// openClients counts the clients from connected.
var openClients int

// connected returns a client that is closed, and checked for leaked goroutines, when the test ends.
func connected(t *testing.T, profile *Profile, options ...ConnectOption) *Client {
	t.Helper()
	client := must(profile.Connect(t.Context(), options...))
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
	var ours []string
	for stack := range strings.SplitSeq(string(stacks), "\n\n") {
		if strings.Contains(stack, path.Dir(file)+"/") && !strings.Contains(stack, "_test.go") {
			ours = append(ours, stack)
		}
	}
	return strings.Join(ours, "\n\n")
}

// call is a request at the proxy.
type call struct {
	method  string
	request *http.Request
	body    []byte
	writer  http.ResponseWriter
	proxy   *proxy
}

// forward passes the call on to the real server.
func (c call) forward() { c.proxy.upstream.ServeHTTP(c.writer, c.request) }

// loseAnswer lets the call take effect, and answers with an error page.
func (c call) loseAnswer() {
	c.proxy.upstream.ServeHTTP(httptest.NewRecorder(), c.request)
	c.writer.WriteHeader(http.StatusBadGateway)
}

func decode[M proto.Message](c call, message M) M {
	check(proto.Unmarshal(c.body[5:], message))
	return message
}

// proxy accepts plaintext HTTP/2 in front of the real server.
type proxy struct {
	url      string
	upstream *httputil.ReverseProxy

	mutex sync.Mutex
	calls []call
	hooks map[string]func(call)
}

func newProxy(t *testing.T) *proxy {
	p := &proxy{hooks: map[string]func(call){}}
	transport := &http.Transport{TLSClientConfig: must(serverProfile.tls()), ForceAttemptHTTP2: true}
	t.Cleanup(transport.CloseIdleConnections)
	p.upstream = httputil.NewSingleHostReverseProxy(must(url.Parse(serverProfile.URL)))
	p.upstream.Transport, p.upstream.ErrorLog = transport, stdlog.New(io.Discard, "", 0)
	p.url = listening(t, p)
	return p
}

// proxied returns a new proxy and a client of it.
func proxied(t *testing.T) (*proxy, *Client) {
	p := newProxy(t)
	return p, connected(t, &Profile{URL: p.url, Token: serverProfile.Token})
}

func (p *proxy) ServeHTTP(writer http.ResponseWriter, request *http.Request) {
	body, err := io.ReadAll(request.Body)
	if err != nil {
		return
	}
	request.Body = io.NopCloser(bytes.NewReader(body))
	c := call{path.Base(request.URL.Path), request, body, writer, p}
	p.mutex.Lock()
	p.calls = append(p.calls, c)
	hook := p.hooks[c.method]
	p.mutex.Unlock()
	if hook == nil {
		hook = call.forward
	}
	hook(c)
}

// on replaces the handling of a method. A nil hook forwards.
func (p *proxy) on(method string, hook func(call)) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.hooks[method] = hook
}

// once replaces the handling of the next call of a method.
func (p *proxy) once(method string, hook func(call)) {
	p.on(method, func(c call) {
		p.on(method, nil)
		hook(c)
	})
}

// hold keeps the calls of a method at the proxy until the result is called.
func (p *proxy) hold(method string) (release func()) {
	released := make(chan struct{})
	p.on(method, func(c call) {
		select {
		case <-released:
			c.forward()
		case <-c.request.Context().Done():
		}
	})
	return func() { close(released) }
}

func (p *proxy) seen(method string) []call {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	return slices.DeleteFunc(slices.Clone(p.calls), func(c call) bool { return c.method != method })
}

// sees waits for this many calls of a method.
func (p *proxy) sees(t *testing.T, count int, method string) {
	t.Helper()
	until(t, fmt.Sprint(count, " calls of ", method), func() bool { return len(p.seen(method)) >= count })
}

func answer(status int) func(call) { return func(c call) { c.writer.WriteHeader(status) } }

// refuse answers like BBQ with an error that may pass.
func refuse(code connect.Code, reason string) func(call) {
	return func(c call) {
		err := connect.Errorf(code, "refused with %s", reason)
		err = err.WithDetail(must(connectproto.NewErrorDetail(&errdetails.ErrorInfo{Domain: errorDomain, Reason: reason,
			Metadata: map[string]string{"applied": "no"}})))
		err = err.WithDetail(must(connectproto.NewErrorDetail(new(errdetails.RetryInfo))))
		check(connecthttp.NewErrorWriter().Write(c.writer, c.request, err))
	}
}

// listening serves a handler over plaintext HTTP/2 and returns its URL.
func listening(t *testing.T, handler http.Handler) string {
	server := httptest.NewUnstartedServer(handler)
	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	t.Cleanup(server.Close)
	return server.URL
}

// background runs do on a goroutine. The result waits for its error.
func background(t *testing.T, do func() error) (wait func() error) {
	ended := make(chan error, 1)
	go func() { ended <- do() }()
	return func() error { return receive(t, ended) }
}

// begin starts a worker. The result stops it, and checks that it ends without an error.
func begin(t *testing.T, client *Client, queue string, handler Handler, options ...WorkOption) (end func()) {
	ctx, stop := context.WithCancel(t.Context())
	wait := background(t, func() error { return client.Work(ctx, queue, handler, options...) })
	return func() {
		stop()
		check(wait())
	}
}

func receive[T any](t *testing.T, from <-chan T) (value T) {
	t.Helper()
	select {
	case value = <-from:
	case <-time.After(bound):
		t.Fatalf("nothing within %v\n%s", bound, goroutines())
	}
	return value
}

func next(t *testing.T, subscription *Subscription) *Delivery {
	ctx, cancel := context.WithTimeout(t.Context(), bound)
	defer cancel()
	return must(subscription.Next(ctx))
}

func until(t *testing.T, what string, fact func() bool) {
	t.Helper()
	for end := time.Now().Add(bound); !fact(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s\n%s", what, goroutines())
		}
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func pointerTo[T any](value T) *T { return &value }

func errorOf(_ any, err error) error { return err }

func is[Value comparable](t *testing.T, what string, actual, expected Value) {
	t.Helper()
	if actual != expected {
		t.Fatalf("%s: %v, not %v", what, actual, expected)
	}
}

func same(t *testing.T, what string, actual, expected []string) {
	t.Helper()
	if !slices.Equal(actual, expected) {
		t.Fatalf("%s: %q, not %q", what, actual, expected)
	}
}

// says checks that there is an error with these parts in its text.
func says(t *testing.T, err error, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if err == nil || !strings.Contains(err.Error(), part) {
			t.Fatalf("the error lacks %q: %v", part, err)
		}
	}
}

type logs struct {
	mutex sync.Mutex
	text  strings.Builder
}

func (l *logs) Write(line []byte) (int, error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.text.Write(line)
}

// logged collects the log until the test ends.
func logged(t *testing.T) *logs {
	logs, before := new(logs), slog.Default()
	slog.SetDefault(slog.New(slog.NewTextHandler(logs, nil)))
	t.Cleanup(func() { slog.SetDefault(before) })
	return logs
}

// lines counts the log lines that contain word.
func (l *logs) lines(word string) int {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	count := 0
	for line := range strings.Lines(l.text.String()) {
		if strings.Contains(line, word) {
			count++
		}
	}
	return count
}
