package bbq

// The router chooses a handler by the message's kind.
//
// A message of an unknown kind is snoozed, because during a deployment a newer worker may know it. Its wait
// counts from when it was due, so a delayed message gets as long as any other.

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"
)

const (
	unknownKindWait        = time.Hour
	unknownKindSnoozeMin   = 5 * time.Second
	unknownKindSnoozeMax   = 5 * time.Minute
	unknownKindLogInterval = time.Minute
)

// Router has a handler for each kind of message on a queue. Call [Router.On] for every kind, and then pass
// [Router.Handle] to [Client.Work]. The zero value is ready to use.
type Router struct {
	handlers map[string]Handler

	// mutex guards loggedAt.
	mutex    sync.Mutex
	loggedAt map[string]time.Time
}

// On adds the handler for a kind, and must not be called once a worker uses the router. The empty kind matches
// messages that have none. It panics if the handler is nil, or if the kind has a handler already.
func (r *Router) On(kind string, handler Handler) {
	if handler == nil {
		panic(fmt.Sprintf("bbq: the handler for the kind %q is nil", kind))
	}
	if r.handlers[kind] != nil {
		panic(fmt.Sprintf("bbq: the kind %q has two handlers; remove one", kind))
	}
	if r.handlers == nil {
		r.handlers = map[string]Handler{}
	}
	r.handlers[kind] = handler
}

// Handle is a [Handler] that runs the one for the message's kind. A message of an unknown kind is snoozed for
// 5 s to 5 min, and its kind is logged as an error once a minute. An hour after it was due, it fails like any
// other message.
func (r *Router) Handle(ctx context.Context, job *Delivery) error {
	if handler := r.handlers[job.Kind]; handler != nil {
		return handler(ctx, job)
	}
	waited := min(time.Since(job.PublishedAt.Add(max(job.publishedDelay, 0))), time.Since(job.publishedDeliverAt))
	if waited > unknownKindWait {
		return fmt.Errorf("this worker has no handler for the kind %q; add one with Router.On", job.Kind)
	}
	if r.shouldLog(job.Kind) {
		job.logger().ErrorContext(ctx,
			"bbq: a kind has no handler, so its messages wait up to an hour for another worker",
			"queue", job.Queue, "task", job.Kind)
	}
	return Snooze(min(max(waited/10, unknownKindSnoozeMin), unknownKindSnoozeMax))
}

func (r *Router) shouldLog(kind string) bool {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	maps.DeleteFunc(r.loggedAt, func(_ string, at time.Time) bool { return time.Since(at) >= unknownKindLogInterval })
	if _, isLogged := r.loggedAt[kind]; isLogged {
		return false
	}
	if r.loggedAt == nil {
		r.loggedAt = map[string]time.Time{}
	}
	r.loggedAt[kind] = time.Now()
	return true
}
