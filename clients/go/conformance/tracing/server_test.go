package main

// Test fixtures: one real server, a proxy that records the trace of each call to it, and assertions.

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	bbq "bbq.internal/client"
	"bbq.internal/client/bbqtest"
)

var server *bbqtest.Server

func TestMain(m *testing.M) {
	server = must(bbqtest.StartServer(context.Background()))
	m.Run()
	check(server.Close())
}

// proxy records the traceparent header of each call.
type proxy struct {
	mutex    sync.Mutex
	byMethod map[string][]string
}

func (p *proxy) traces(method string) []string {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	return slices.Clone(p.byMethod[method])
}

// proxied returns a new proxy and a client of it.
func proxied(t *testing.T, options ...bbq.ConnectOption) (*proxy, *bbq.Client) {
	p := &proxy{byMethod: map[string][]string{}}
	upstream := httputil.NewSingleHostReverseProxy(must(url.Parse(server.URL)))
	upstream.Transport = &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true},
		ForceAttemptHTTP2: true}
	upstream.ErrorLog = log.New(io.Discard, "", 0)
	front := httptest.NewUnstartedServer(http.HandlerFunc(func(writer http.ResponseWriter, request *http.Request) {
		method := path.Base(request.URL.Path)
		p.mutex.Lock()
		p.byMethod[method] = append(p.byMethod[method], request.Header.Get("traceparent"))
		p.mutex.Unlock()
		upstream.ServeHTTP(writer, request)
	}))
	front.Config.Protocols = new(http.Protocols)
	front.Config.Protocols.SetUnencryptedHTTP2(true)
	front.Start()
	t.Cleanup(front.Close)
	profile := bbq.Profile{URL: front.URL, Token: must(bbq.LoadProfile(server.Profile)).Token}
	client := must(profile.Connect(t.Context(), options...))
	t.Cleanup(func() { check(client.Close()) })
	return p, client
}

var queues atomic.Int64

func newQueue(t *testing.T, client *bbq.Client) string {
	name := fmt.Sprint("q", queues.Add(1))
	check(client.EnsureQueue(t.Context(), name))
	return name
}

// begin starts a worker. The result stops it, and checks that it ends without an error.
func begin(t *testing.T, client *bbq.Client, queue string, handler bbq.Handler) (end func()) {
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- client.Work(ctx, queue, handler) }()
	return func() {
		stop()
		check(<-ended)
	}
}

func until(t *testing.T, what string, fact func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !fact(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for %s", what)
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

func is[Value comparable](t *testing.T, what string, actual, expected Value) {
	t.Helper()
	if actual != expected {
		t.Fatalf("%s: %v, not %v", what, actual, expected)
	}
}
