package bbq

// Kinds: the declaration of a job type, and how its jobs are enqueued. runner.go runs them.
//
// Invariants:
//   - A Kind is immutable and holds no client, so it can be a package variable.
//   - An invalid option fails at the declaration. limits.go fits the options to the queue.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"connectrpc.com/connect/v2"
)

const (
	// These are the server's limits and defaults.
	kindBytesMax             = 128
	backoffMultiplierDefault = 2
	backoffMultiplierMax     = 1000
	backoffLimitDefault      = time.Hour
)

// EnqueueTimeout is the timeout of a [Kind.Enqueue] whose context has no deadline. It outlasts an election, and is
// shorter than [Deadline] because a web request may be waiting.
const EnqueueTimeout = 10 * time.Second

// Kind is a type of job with an argument of type T. Declare it once with [NewKind], and share it between the code
// that enqueues and the worker. It is safe for concurrent use.
//
// The argument travels as JSON, in the format of Python's and TypeScript's tasks. Use a struct, so that fields can
// be added later, or struct{} for no argument.
type Kind[T any] struct {
	config kindConfig
	// options has the fields that [Kind.With] has set.
	options Message
	// omitsID is set by [Kind.WithoutID].
	omitsID bool
}

type kindConfig struct {
	name, queue string
	// attempts and timeout are 0, and backoff is nil, if they are not set.
	attempts uint32
	backoff  *RetryBackoff
	timeout  time.Duration
	// window is 0 if the kind leaves its queue's deduplication window alone.
	window DeduplicationWindow
}

// KindOption is an option of [NewKind]: [Queue], [DeduplicationWindow], [Attempts], [RetryBackoff] or [Timeout].
// The worker applies the last three, so a change also affects the jobs that already wait.
//
// A DeduplicationWindow is a setting of the kind's queue, which [Client.WorkRouter] ensures at its start.
// [Kind.Enqueue] sets it on a queue that has none.
type KindOption interface {
	configure(config *kindConfig)
}

// Queue is the queue of a kind's jobs. No other application on the server may use it. [Kind.Enqueue] and
// [Client.WorkRouter] fail without it, because applications would share a default, and run each other's jobs.
type Queue string

// Attempts is how many attempts a kind's job gets, including the first and the crashes that the server counts.
// The default, 0, means the queue's [MaxAttempts], which is also the upper limit. If the queue has a
// [CircuitBreaker], the last attempt is repeated until another job of the kind has succeeded.
type Attempts uint32

// Timeout is the time from the start of a kind's handler to the deadline of its context. The default, 0, means
// none.
//
// After the deadline, the job keeps its lease until the handler returns, for at most 30 s. The attempt then fails
// with a *[TimeoutError], even if the handler has returned nil. A handler that runs on keeps its slot like any
// cancelled handler, and its worker snoozes the job's retry meanwhile.
type Timeout time.Duration

func (q Queue) configure(config *kindConfig)               { config.queue = string(q) }
func (a Attempts) configure(config *kindConfig)            { config.attempts = uint32(a) }
func (t Timeout) configure(config *kindConfig)             { config.timeout = time.Duration(t) }
func (r RetryBackoff) configure(config *kindConfig)        { config.backoff = &r }
func (d DeduplicationWindow) configure(config *kindConfig) { config.window = d }

// NewKind declares a kind. The name is the [Message.Kind] of its jobs: 1 to 128 bytes without control characters.
// NewKind panics if the name or an option is invalid.
func NewKind[T any](name string, options ...KindOption) Kind[T] {
	return Kind[T]{config: kindConfig{name: name}.with(options)}
}

// Name returns the [Message.Kind] of the kind's jobs.
func (k Kind[T]) Name() string { return k.config.name }

// Queue returns the name of the kind's queue.
func (k Kind[T]) Queue() string { return k.config.queue }

// With returns a copy of the kind whose jobs get the non-zero fields of options, such as ID, Delay or Priority.
// Attributes are merged. If options has a Body or a Kind, publishing fails with InvalidArgument.
//
//	welcome.With(bbq.Message{ID: "welcome-7", Delay: time.Minute}).Enqueue(ctx, client, Welcome{UserID: 7})
func (k Kind[T]) With(options Message) Kind[T] {
	earlier := k.options
	k.options = Message{
		Attributes:      map[string]string{},
		OrderingKey:     cmp.Or(options.OrderingKey, earlier.OrderingKey),
		FairnessKey:     cmp.Or(options.FairnessKey, earlier.FairnessKey),
		Priority:        cmp.Or(options.Priority, earlier.Priority),
		Delay:           cmp.Or(options.Delay, earlier.Delay),
		DeliverAt:       cmp.Or(options.DeliverAt, earlier.DeliverAt),
		TimeToLive:      cmp.Or(options.TimeToLive, earlier.TimeToLive),
		DeduplicationID: cmp.Or(options.DeduplicationID, earlier.DeduplicationID),
		ID:              cmp.Or(options.ID, earlier.ID),
		Replace:         options.Replace || earlier.Replace,
		invalid:         earlier.invalid,
	}
	maps.Copy(k.options.Attributes, earlier.Attributes)
	maps.Copy(k.options.Attributes, options.Attributes)
	if options.Body != nil || options.Kind != "" {
		k.options.invalid = errors.New("Kind.With got a Body or a Kind; leave both empty, because the kind sets them")
	}
	return k
}

// WithoutID returns a copy of the kind whose jobs have no ID unless [Kind.With] sets one. That saves the server's
// record of each job, so such a job has no status or result, and cannot be cancelled.
func (k Kind[T]) WithoutID() Kind[T] {
	k.omitsID = true
	return k
}

// Message returns a job without publishing it, for a [Publisher], a [ScheduleSpec] or a test. If the argument has
// no JSON form, publishing the message fails with InvalidArgument.
//
// Unless [Kind.With] has set an ID, the job gets its DeduplicationID as its ID, or else a random one. So call
// Message once for each job. In a schedule, a random ID becomes "schedule:" and the schedule's name.
func (k Kind[T]) Message(arg T) Message {
	message := k.options
	message.Kind = k.config.name
	message.Attributes = map[string]string{"content-type": "application/json"}
	maps.Copy(message.Attributes, k.options.Attributes)
	switch {
	case message.ID != "" || k.omitsID:
	case message.Replace:
		// The missing ID is a mistake, which the server reports.
	case message.DeduplicationID != "":
		// A duplicate is not stored, so a random ID would name no job.
		message.ID = message.DeduplicationID
	default:
		message.randomID = randomID()
		message.ID = message.randomID
	}
	body, err := encodeCall(arg)
	message.Body, message.invalid = body, cmp.Or(message.invalid, err)
	return message
}

// Decode returns the argument of a message from [Kind.Message], for a test. It fails if the message is of another
// kind, or if a worker could not take the call.
func (k Kind[T]) Decode(message Message) (T, error) {
	if message.Kind != k.config.name {
		return *new(T), fmt.Errorf("the message's kind is %q, not %q", message.Kind, k.config.name)
	}
	return decodeCall[T](message.Body)
}

// Enqueuer is what [Kind.Enqueue] needs of a [Client]. A test can pass a type that records the messages.
type Enqueuer interface {
	Publish(ctx context.Context, queue string, message Message) (Published, error)
	EnsureQueue(ctx context.Context, name string, settings ...QueueSetting) error
}

// Enqueue publishes [Kind.Message] to the kind's queue, with the errors of [Client.Publish]. The result has the
// job's ID. Enqueue creates a missing queue, or fails with PermissionDenied if the token may not do that.
//
// It gives up at the deadline of ctx, or without one after [EnqueueTimeout]. The job may then still have been stored.
func (k Kind[T]) Enqueue(ctx context.Context, client Enqueuer, arg T) (Published, error) {
	if err := k.config.checkHasQueue(); err != nil {
		return Published{}, err
	}
	ctx, cancel := withDeadline(ctx, EnqueueTimeout)
	defer cancel()
	message := k.Message(arg)
	published, err := client.Publish(ctx, k.config.queue, message)
	lacksWindow := k.config.window != 0 && hasReason(err, "DEDUPLICATION_DISABLED")
	if lacksWindow || hasReason(err, "QUEUE_NOT_FOUND") {
		if err := client.EnsureQueue(ctx, k.config.queue, k.config.queueSettings()...); err != nil {
			return Published{}, err
		}
		published, err = client.Publish(ctx, k.config.queue, message)
	}
	if err == nil {
		published.ID = message.ID
	}
	return published, err
}

// EnsureSchedule is [Client.EnsureSchedule] for a periodic job of this kind. It creates a missing queue, and
// replaces the Queue and the Message of spec. Runs never overlap: unless [Kind.With] has set an ID, their ID is
// "schedule:" and the name.
func (k Kind[T]) EnsureSchedule(
	ctx context.Context, client *Client, name string, spec ScheduleSpec, arg T,
) (Schedule, error) {
	if err := k.config.checkHasQueue(); err != nil {
		return Schedule{}, err
	}
	if err := client.EnsureQueue(ctx, k.config.queue, k.config.queueSettings()...); err != nil {
		return Schedule{}, err
	}
	spec.Queue, spec.Message = k.config.queue, k.Message(arg)
	spec.Message.ID = cmp.Or(spec.Message.ID, scheduleRunID(name))
	return client.EnsureSchedule(ctx, name, spec)
}

func hasReason(err error, reason string) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Reason == reason
}

// with applies the options, and panics if the result is invalid.
func (k kindConfig) with(options []KindOption) kindConfig {
	for _, option := range options {
		option.configure(&k)
	}
	if err := k.check(); err != nil {
		panic(fmt.Sprintf("bbq: the kind %q is invalid: %v", k.name, err))
	}
	return k
}

// queueSettings returns the settings that the kind declares for its queue.
func (k kindConfig) queueSettings() []QueueSetting {
	if k.window == 0 {
		return nil
	}
	return []QueueSetting{k.window}
}

func (k kindConfig) check() error {
	if k.name == "" || len(k.name) > kindBytesMax || !utf8.ValidString(k.name) ||
		strings.ContainsFunc(k.name, unicode.IsControl) {
		return fmt.Errorf("its name must be 1 to %d bytes of UTF-8 without control characters", kindBytesMax)
	}
	if k.timeout < 0 {
		return fmt.Errorf("its Timeout is %v; pass a positive duration, or 0 for none", k.timeout)
	}
	if k.backoff == nil {
		return nil
	}
	initial, multiplier, limit := k.backoff.Initial, k.backoff.Multiplier, k.backoff.Max
	switch {
	case initial < 0 || initial > delayMax:
		return fmt.Errorf("its RetryBackoff.Initial is %v; it may be 0 to 30 days", initial)
	case multiplier != 0 && !(multiplier >= 1 && multiplier <= backoffMultiplierMax):
		return fmt.Errorf("its RetryBackoff.Multiplier is %v; it may be 1 to %d", multiplier, backoffMultiplierMax)
	case limit != 0 && (limit < initial || limit > delayMax):
		return fmt.Errorf("its RetryBackoff.Max is %v; it may be from Initial (%v) to 30 days", limit, initial)
	}
	return nil
}

func (k kindConfig) checkHasQueue() error {
	if k.queue != "" {
		return nil
	}
	return &Error{Code: connect.CodeInvalidArgument, unprocessed: true, Message: fmt.Sprintf(
		`the kind %q has no queue; pass NewKind one that no other application uses, such as bbq.Queue("shop")`, k.name)}
}

// delayAfter returns the wait after a failed attempt, with the server's defaults. Jitter adds up to half.
func (r RetryBackoff) delayAfter(attempt uint32) time.Duration {
	if r.Initial == 0 {
		return 0
	}
	growth := math.Pow(cmp.Or(r.Multiplier, backoffMultiplierDefault), float64(max(attempt, 1)-1))
	limit := cmp.Or(r.Max, max(r.Initial, backoffLimitDefault))
	return time.Duration(min(float64(r.Initial)*growth*(1+rand.Float64()/2), float64(limit)))
}
