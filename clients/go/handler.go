package bbq

// Handlers and middleware: how they are called, and how their end is read and reported.
//
// An error is the application's code too. Its methods may panic, end the goroutine, or form a cycle, so it is
// examined once, under guard, and only the resulting report is used afterwards.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"reflect"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
)

const (
	// messageBytesMax is the longest message in a reason that has more lines.
	messageBytesMax = 512
	// causesMax and framesMax bound a report. More would not fit a reason.
	causesMax = 64
	framesMax = 64
)

// Handler processes one message. The work must be finished when it returns, because a nil error acks the
// message. Its context is cancelled if the lease is lost or the grace period ends; then nil does not ack.
// After [Client.CancelMessage] it is cancelled with the cause [ErrCancelled]; then nil does ack.
type Handler func(ctx context.Context, job *Delivery) error

// Middleware wraps a handler, for logging or error reporting. It is an option of [Client.Work] that may be
// given several times; the first is the outermost. Its result settles the message in place of the handler's.
// If the handler panics or calls [runtime.Goexit], next returns a *[PanicError]. Returning nil without
// calling next acks the message.
type Middleware func(ctx context.Context, job *Delivery, next Handler) error

func (m Middleware) apply(opts *consumerOptions) { opts.middleware = append(opts.middleware, m) }

// PanicError is the result of a handler or middleware that did not return.
type PanicError struct {
	// Value is the argument of panic. It is nil after [runtime.Goexit].
	Value any
	// Stack is the goroutine's whole stack trace.
	Stack string

	isGoexit bool
	// frames are the application's frames, innermost first.
	frames []string
}

// Error returns "panic: " and the value.
func (p *PanicError) Error() string {
	if p.isGoexit {
		return "runtime.Goexit: the handler ended its goroutine"
	}
	return fmt.Sprint("panic: ", p.Value)
}

// Unwrap returns the value if it is an error, so that panic([Permanent]) is permanent.
func (p *PanicError) Unwrap() error {
	cause, _ := p.Value.(error)
	return cause
}

// newPanicError must be called while the goroutine is unwinding.
func newPanicError(value any) *PanicError {
	p := &PanicError{Value: value, Stack: string(debug.Stack())}
	_, ownFile, _, _ := runtime.Caller(0)
	frames := runtime.CallersFrames(stackEnds())
	for more := true; more; {
		var frame runtime.Frame
		frame, more = frames.Next()
		p.isGoexit = p.isGoexit || (frame.Function == "runtime.Goexit" && value == nil)
		isOwn := path.Dir(frame.File) == path.Dir(ownFile) && !strings.HasSuffix(frame.File, "_test.go")
		if !isOwn && !strings.HasPrefix(frame.Function, "runtime.") {
			p.frames = append(p.frames,
				fmt.Sprintf("  at %s (%s:%d)", frame.Function, frame.File, frame.Line))
		}
	}
	return p
}

// stackEnds returns the program counters of this goroutine, at most framesMax from each end of its stack.
func stackEnds() []uintptr {
	for size := 2 * framesMax; ; size *= 2 {
		counters := make([]uintptr, size)
		if count := runtime.Callers(1, counters); count < 2*framesMax {
			return counters[:count]
		} else if count < size {
			return slices.Concat(counters[:framesMax], counters[count-framesMax:count])
		}
	}
}

// fitFrames drops frames from the middle until their lines fit into room bytes. The innermost frames show
// what failed, and the outermost are the handler's own.
func fitFrames(frames []string, room int) []string {
	lines := frames
	for kept := len(frames) - 1; kept > 0 && len(strings.Join(lines, "\n")) > room; kept-- {
		inner, outer := kept/2, kept-kept/2
		lines = slices.Concat(frames[:inner], []string{"  ..."}, frames[len(frames)-outer:])
	}
	return lines
}

// guard calls do on a goroutine of its own, which is the only way to survive runtime.Goexit.
func guard(do func() error) error { return <-goGuarded(do) }

// goGuarded is guard without the wait. The channel gets one value.
func goGuarded(do func() error) <-chan error {
	result := make(chan error, 1)
	go func() {
		hasReturned := false
		defer func() {
			if value := recover(); !hasReturned {
				result <- newPanicError(value)
			}
		}()
		result <- do()
		hasReturned = true
	}()
	return result
}

// wrap returns a handler that runs the middleware around handler, and that always returns.
func wrap(handler Handler, middleware []Middleware) (Handler, error) {
	if handler == nil || slices.ContainsFunc(middleware, func(m Middleware) bool { return m == nil }) {
		// It would panic on, and so use up, every attempt of every message.
		return nil, errNilHandler
	}
	wrapped := func(ctx context.Context, job *Delivery) error {
		return guard(func() error { return handler(ctx, job) })
	}
	for _, outer := range slices.Backward(middleware) {
		next := wrapped
		wrapped = func(ctx context.Context, job *Delivery) error {
			return guard(func() error { return outer(ctx, job, next) })
		}
	}
	return wrapped, nil
}

var errNilHandler = errors.New("the handler or a middleware is nil")

// report describes a handler's error. As an error it is safe to print.
type report struct {
	// kind and message are the error's type and text.
	kind, message string
	// spanType is the error.type of a span.
	spanType string
	// causes has a line for each wrapped error, depth first.
	causes []string
	// panicked, snooze and retryAfter are the first of their type in the error's tree, or nil.
	panicked    *PanicError
	snooze      *Snooze
	retryAfter  *RetryAfter
	isPermanent bool
}

func (r *report) Error() string { return r.kind + ": " + r.message }

func newReport(err error) *report {
	r := new(report)
	r.kind, r.message = describe(err)
	r.spanType = r.kind
	for pending, count := []error{err}, 0; len(pending) > 0 && count < causesMax; count++ {
		cause := pending[0]
		pending = append(causesOf(cause), pending[1:]...)
		if r.classify(cause); count > 0 {
			kind, message := describe(cause)
			r.causes = append(r.causes, "caused by "+kind+": "+message)
		}
	}
	return r
}

func (r *report) classify(err error) {
	if isNilPointer(err) {
		return
	}
	r.isPermanent = r.isPermanent || as[Permanent](err) != nil
	r.snooze = cmp.Or(r.snooze, as[Snooze](err))
	r.retryAfter = cmp.Or(r.retryAfter, as[RetryAfter](err))
	switch err := err.(type) {
	case *Error:
		r.spanType = errorType(err)
	case *PanicError:
		r.panicked = cmp.Or(r.panicked, err)
	}
}

// as is errors.As for one error without its causes. It also accepts a pointer to T.
func as[T error](err error) *T {
	switch err := any(err).(type) {
	case T:
		return &err
	case *T:
		return err
	case interface{ As(any) bool }:
		target, isMatch := new(T), false
		if guard(func() error { isMatch = err.As(target); return nil }) == nil && isMatch {
			return target
		}
	}
	return nil
}

// reason returns the text for a nack: the error, the frames of a panic, and the causes.
func (r *report) reason() string {
	first := r.kind + ": " + truncate(r.message, messageBytesMax)
	var trace []string
	if r.panicked != nil {
		trace = fitFrames(r.panicked.frames, reasonBytesMax-len(first+"\n"))
	}
	if trace = slices.Concat(trace, r.causes); len(trace) == 0 {
		return truncateReason(r.Error())
	}
	return truncateReason(first + "\n" + strings.Join(trace, "\n"))
}

// logAttrs returns the whole report, for slog.
func (r *report) logAttrs() []any {
	attrs := []any{"error", r.Error()}
	if len(r.causes) > 0 {
		attrs = append(attrs, "causes", strings.Join(r.causes, "\n"))
	}
	if r.panicked != nil {
		attrs = append(attrs, "stack", r.panicked.Stack)
	}
	return attrs
}

// describe returns an error's type and text.
func describe(err error) (kind, message string) {
	kind = fmt.Sprintf("%T", err)
	if guard(func() error { message = err.Error(); return nil }) != nil {
		message = "its Error method panicked"
	}
	if isNilPointer(err) {
		return kind, "a nil pointer, which as an error is not nil; return a plain nil for success"
	}
	if _, isPanic := err.(*PanicError); isPanic {
		if kind, message, ok := strings.Cut(message, ": "); ok {
			return kind, message
		}
	}
	return kind, message
}

// causesOf returns the errors that err wraps directly.
func causesOf(err error) (causes []error) {
	// An Unwrap method that panics has no causes.
	_ = guard(func() error {
		switch err := err.(type) {
		case interface{ Unwrap() error }:
			causes = []error{err.Unwrap()}
		case interface{ Unwrap() []error }:
			causes = slices.Clone(err.Unwrap())
		}
		return nil
	})
	return slices.DeleteFunc(causes, func(cause error) bool { return cause == nil })
}

func isNilPointer(err error) bool {
	value := reflect.ValueOf(err)
	return value.Kind() == reflect.Pointer && value.IsNil()
}
