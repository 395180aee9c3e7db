package bbq

// A link is one QUIC or TCP connection. This file counts its calls and judges whether it is alive.
//
// A link never closes itself because of silence while it is the current one and has calls: it reports the
// suspicion, and its connection looks for a better link.

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"sync"
	"sync/atomic"
	"time"
)

// watchInterval is how often a link's counters are sampled. Silence is counted in samples, not by the clock,
// so the time that this process was frozen does not count.
const watchInterval = 100 * time.Millisecond

// backlogSamples is for how many samples a stream must yield nothing before its buffer counts as empty.
const backlogSamples = 3

// errUnusable means that a request was not sent because its connection is closed, going away or full.
var errUnusable = errors.New("the connection accepts no more calls")

// wire is an HTTP/3 or HTTP/2 connection.
type wire interface {
	// RoundTrip returns errUnusable without touching the request.
	http.RoundTripper
	// heard returns a counter that grows whenever the server sends something.
	heard() uint64
	// isSilent reports whether an answer is overdue. It is called once per watchInterval.
	isSilent() bool
	// done is closed when the connection has ended.
	done() <-chan struct{}
	// cause returns why a connection has failed, if that is known. It may close the connection.
	cause() error
	close()
}

type link struct {
	wire
	route
	openedAt time.Time
	// superseded is closed when subscriptions should move to a better link.
	superseded chan struct{}
	supersede  func()
	// wasSilent is the latest sample, and isAbandoned is set once the link is about to be closed for that.
	wasSilent, isAbandoned atomic.Bool
	// paused counts the streams that are not being read. backlog counts down the samples since an
	// at-most-once message was read. While either is positive, closing the link may discard such messages.
	paused, backlog atomic.Int64

	mutex sync.Mutex
	calls int
	// retired is set once the link gets no new calls. It closes after the last one.
	retired bool
}

// route says where a link leads, and how.
type route struct {
	to       *url.URL
	protocol protocol
	// isCluster makes the link notice silence sooner, because another node can take over.
	isCluster bool
}

func newLink(wire wire, route route) *link {
	l := &link{wire: wire, route: route, openedAt: time.Now(), superseded: make(chan struct{})}
	l.supersede = sync.OnceFunc(func() { close(l.superseded) })
	return l
}

// isFailing reports whether streams should read all that has arrived, because quic-go discards it when the
// connection ends.
func (l *link) isFailing() bool { return l.wasSilent.Load() || l.isAbandoned.Load() }

// abandon closes a silent link, once its subscriptions have read the at-most-once messages that it holds.
func (l *link) abandon() {
	if l.isAbandoned.Swap(true) {
		return
	}
	for (l.paused.Load() > 0 || l.backlog.Load() > 0) && !l.isClosed() {
		// If the link speaks again, only a new stream stops the flow.
		l.supersede()
		waitAll(watchInterval, l.done())
	}
	l.close()
}

func (l *link) isClosed() bool {
	select {
	case <-l.done():
		return true
	default:
		return false
	}
}

// send makes a call, which lasts until the response's body is closed or the request's context ends.
func (l *link) send(request *http.Request) (*http.Response, error) {
	if !l.beginCall() {
		return nil, errUnusable
	}
	// The generated clients always address the first node.
	request, to := request.WithContext(request.Context()), *request.URL
	to.Scheme, to.Host = l.to.Scheme, l.to.Host
	request.URL, request.Host = &to, ""
	response, err := l.RoundTrip(request)
	if err != nil {
		l.endCall()
		return nil, err
	}
	response.Body = &callBody{response.Body, l, context.AfterFunc(request.Context(), l.endCall)}
	return response, nil
}

type callBody struct {
	io.ReadCloser
	link *link
	// stop reports whether the call is still counted.
	stop func() bool
}

func (b *callBody) Close() error {
	err := b.ReadCloser.Close()
	if b.stop() {
		b.link.endCall()
	}
	return err
}

func (l *link) beginCall() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if !l.retired {
		l.calls++
	}
	return !l.retired
}

func (l *link) endCall() {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.calls--; l.calls == 0 && l.retired {
		go l.close()
	}
}

func (l *link) hasCalls() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.calls > 0
}

// retire closes the link once its calls are done.
func (l *link) retire() {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.retired = true; l.calls == 0 {
		go l.close()
	}
}

// watch calls report with each sample, until the link closes.
func (l *link) watch(report func(isSilent bool)) {
	ticker := time.NewTicker(watchInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			if l.backlog.Load() > 0 {
				l.backlog.Add(-1)
			}
			l.wasSilent.Store(l.isSilent())
			report(l.wasSilent.Load())
		case <-l.done():
			return
		}
	}
}
