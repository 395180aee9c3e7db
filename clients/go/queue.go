package bbq

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// QueueSetting is one setting of a queue, for [Client.EnsureQueue]. Zero means no limit, or none.
type QueueSetting interface {
	// set writes the setting and returns the name of its protobuf field.
	set(settings *bbqv1.QueueSettings) string
}

// Ordering is the delivery order that a queue guarantees.
type Ordering bbqv1.Ordering

const (
	// Unordered guarantees no order; it is the default.
	Unordered = Ordering(bbqv1.Ordering_ORDERING_UNORDERED)
	// FIFO is one order for all messages.
	FIFO = Ordering(bbqv1.Ordering_ORDERING_FIFO)
	// ByKey is one order for each [Message.OrderingKey].
	ByKey = Ordering(bbqv1.Ordering_ORDERING_BY_KEY)
)

// DeliveryMode is how often a message may be delivered.
type DeliveryMode bbqv1.DeliveryMode

const (
	// AtLeastOnce delivers a message until it is acked; it is the default.
	AtLeastOnce = DeliveryMode(bbqv1.DeliveryMode_DELIVERY_MODE_AT_LEAST_ONCE)
	// AtMostOnce delivers a message once or never.
	AtMostOnce = DeliveryMode(bbqv1.DeliveryMode_DELIVERY_MODE_AT_MOST_ONCE)
)

// Durability is what a confirmed message survives.
type Durability bbqv1.Durability

const (
	// Synced confirms after an fsync, so messages survive a power failure. It is the default.
	Synced = Durability(bbqv1.Durability_DURABILITY_SYNCED)
	// Buffered confirms after a write, so messages survive a crash of the server but not a power failure.
	Buffered = Durability(bbqv1.Durability_DURABILITY_BUFFERED)
)

// Overflow is what happens to a publish beyond [MaxMessages] or [MaxBytes].
type Overflow bbqv1.Overflow

const (
	// Reject fails the publish; it is the default.
	Reject = Overflow(bbqv1.Overflow_OVERFLOW_REJECT)
	// DropOldest accepts the publish, and drops the oldest ready messages of the lowest priority.
	DropOldest = Overflow(bbqv1.Overflow_OVERFLOW_DROP_OLDEST)
)

// RetryBackoff is the delay before the next attempt, with jitter. It starts at Initial and grows by
// Multiplier (0 means 2) up to Max (0 means 1 h). An Initial of zero means no backoff. A queue without this
// setting starts at 1 s, and a [Kind] without this option has its queue's backoff.
type RetryBackoff struct {
	Initial    time.Duration
	Multiplier float64
	Max        time.Duration
}

// RateLimit limits a queue's deliveries across all consumers, redeliveries included. Waiting uses no
// attempts. The zero value means no limit.
type RateLimit struct {
	// Messages is the number of deliveries per Period: 1 to 1,000,000.
	Messages uint32
	// Period is 1 s to 30 days; 0 means 1 s.
	Period time.Duration
	// Burst is how many can be delivered at once after an idle time: at most 1,000,000; 0 means 1.
	Burst uint32
}

// RateLimitPerKey is a [RateLimit] for each [Message.FairnessKey], in an [Unordered] queue. Messages without a key
// are not limited. The zero value means no limit.
type RateLimitPerKey RateLimit

// CircuitBreaker makes a queue deliver only probes after a run of failures, until one is acked. Meanwhile
// failures use no attempts. It is not for [FIFO] or [AtMostOnce] queues. The zero value means none.
type CircuitBreaker struct {
	// Failures is the number of different messages that must fail in a row: 1 to 10,000.
	Failures uint32
	// MaxProbeInterval is the longest time between two probes: 1 ms to 1 h; 0 means 1 s.
	MaxProbeInterval time.Duration
	// MaxOpen is when delivery resumes without a successful probe: 1 s to 30 days; 0 means 1 h.
	MaxOpen time.Duration
}

type (
	// QueueMaxInFlight is the most leased messages across all consumers, whereas [MaxInFlight] limits one
	// consumer. The default, 0, means no limit. An [AtMostOnce] queue cannot have one.
	QueueMaxInFlight uint32
	// MaxInFlightPerKey is the most leased messages with the same [Message.FairnessKey], in an [Unordered],
	// [AtLeastOnce] queue. Messages without a key are not limited.
	MaxInFlightPerKey uint32
	// MaxAttempts is the number of attempts after which a message is dead-lettered. A queue without this
	// setting allows 25 if it is [Unordered], and has no limit otherwise.
	MaxAttempts uint32
	// ProcessingTimeout fails an attempt after this time, however often its lease was extended.
	ProcessingTimeout time.Duration
	// DeadLetterQueue is the name of the queue that receives dead letters; empty means NAME.dead.
	DeadLetterQueue string
	// DiscardDeadLetters deletes dead letters instead of keeping them.
	DiscardDeadLetters bool
	// DeadLetterExpired dead-letters a message whose [TimeToLive] has passed, instead of deleting it.
	DeadLetterExpired bool
	// TimeToLive is how long a message may wait to be delivered.
	TimeToLive time.Duration
	// MaxMessages is the most messages that the queue may hold.
	MaxMessages uint64
	// MaxBytes is the most bytes that the queue may hold.
	MaxBytes uint64
	// DeduplicationWindow is how long a [Message.DeduplicationID] is remembered; at most 24 h.
	DeduplicationWindow time.Duration
	// SingleActiveConsumer delivers to one consumer at a time while the others stand by.
	SingleActiveConsumer bool
	// Paused stops delivery. A paused queue still accepts messages.
	Paused bool
	// Description is free text of at most 256 bytes.
	Description string
	// OutcomeRetention is how long the outcome of a message with a [Message.ID] is kept: 1 s to 365 days; 0 means
	// 3 days.
	OutcomeRetention time.Duration
)

func (o Ordering) set(settings *bbqv1.QueueSettings) string {
	settings.Ordering = bbqv1.Ordering(o)
	return "ordering"
}

func (d DeliveryMode) set(settings *bbqv1.QueueSettings) string {
	settings.Delivery = bbqv1.DeliveryMode(d)
	return "delivery"
}

func (d Durability) set(settings *bbqv1.QueueSettings) string {
	settings.Durability = bbqv1.Durability(d)
	return "durability"
}

func (l LeaseDuration) set(settings *bbqv1.QueueSettings) string {
	settings.LeaseDuration = duration(time.Duration(l))
	return "lease_duration"
}

func (m MaxAttempts) set(settings *bbqv1.QueueSettings) string {
	settings.MaxAttempts = proto.Uint32(uint32(m))
	return "max_attempts"
}

func (r RetryBackoff) set(settings *bbqv1.QueueSettings) string {
	settings.RetryBackoff = &bbqv1.RetryBackoff{Initial: durationpb.New(r.Initial)}
	if r.Initial != 0 {
		settings.RetryBackoff.Multiplier, settings.RetryBackoff.Max = r.Multiplier, duration(r.Max)
	}
	return "retry_backoff"
}

func (d DeadLetterQueue) set(settings *bbqv1.QueueSettings) string {
	settings.DeadLetterQueue = string(d)
	return "dead_letter_queue"
}

func (d DiscardDeadLetters) set(settings *bbqv1.QueueSettings) string {
	settings.DiscardDeadLetters = bool(d)
	return "discard_dead_letters"
}

func (d DeadLetterExpired) set(settings *bbqv1.QueueSettings) string {
	settings.DeadLetterExpired = bool(d)
	return "dead_letter_expired"
}

func (p ProcessingTimeout) set(settings *bbqv1.QueueSettings) string {
	settings.ProcessingTimeout = duration(time.Duration(p))
	return "processing_timeout"
}

func (d Delay) set(settings *bbqv1.QueueSettings) string {
	settings.Delay = duration(time.Duration(d))
	return "delay"
}

func (t TimeToLive) set(settings *bbqv1.QueueSettings) string {
	settings.TimeToLive = duration(time.Duration(t))
	return "time_to_live"
}

func (m MaxMessages) set(settings *bbqv1.QueueSettings) string {
	settings.MaxMessages = uint64(m)
	return "max_messages"
}

func (m MaxBytes) set(settings *bbqv1.QueueSettings) string {
	settings.MaxBytes = uint64(m)
	return "max_bytes"
}

func (o Overflow) set(settings *bbqv1.QueueSettings) string {
	settings.Overflow = bbqv1.Overflow(o)
	return "overflow"
}

func (d DeduplicationWindow) set(settings *bbqv1.QueueSettings) string {
	settings.DeduplicationWindow = duration(time.Duration(d))
	return "deduplication_window"
}

func (s SingleActiveConsumer) set(settings *bbqv1.QueueSettings) string {
	settings.SingleActiveConsumer = bool(s)
	return "single_active_consumer"
}

func (p Paused) set(settings *bbqv1.QueueSettings) string {
	settings.Paused = bool(p)
	return "paused"
}

func (d Description) set(settings *bbqv1.QueueSettings) string {
	settings.Description = string(d)
	return "description"
}

func (r RateLimit) set(settings *bbqv1.QueueSettings) string {
	settings.RateLimit = r.wire()
	return "rate_limit"
}

func (r RateLimitPerKey) set(settings *bbqv1.QueueSettings) string {
	settings.RateLimitPerKey = RateLimit(r).wire()
	return "rate_limit_per_key"
}

func (r RateLimit) wire() *bbqv1.RateLimit {
	if r == (RateLimit{}) {
		return nil
	}
	return &bbqv1.RateLimit{Messages: r.Messages, Period: duration(r.Period), Burst: r.Burst}
}

func (c CircuitBreaker) set(settings *bbqv1.QueueSettings) string {
	settings.CircuitBreaker = nil
	if c != (CircuitBreaker{}) {
		settings.CircuitBreaker = &bbqv1.CircuitBreaker{Failures: c.Failures,
			MaxProbeInterval: duration(c.MaxProbeInterval),
			MaxOpen:          duration(c.MaxOpen)}
	}
	return "circuit_breaker"
}

func (m QueueMaxInFlight) set(settings *bbqv1.QueueSettings) string {
	settings.MaxInFlight = uint32(m)
	return "max_in_flight"
}

func (m MaxInFlightPerKey) set(settings *bbqv1.QueueSettings) string {
	settings.MaxInFlightPerKey = uint32(m)
	return "max_in_flight_per_key"
}

func (o OutcomeRetention) set(settings *bbqv1.QueueSettings) string {
	settings.OutcomeRetention = duration(time.Duration(o))
	return "outcome_retention"
}

// EnsureQueue creates the queue or, if it exists, updates those of the given settings that differ. Other
// settings of an existing queue stay as they are. If the queue exists and nothing differs, any permission on the
// queue is enough; otherwise the token needs manage.
func (c *Client) EnsureQueue(ctx context.Context, name string, settings ...QueueSetting) error {
	_, err := c.ensureQueue(ctx, name, settings)
	return err
}

func (c *Client) ensureQueue(ctx context.Context, name string, settings []QueueSetting) (*bbqv1.QueueSettings, error) {
	wanted := new(bbqv1.QueueSettings)
	var paths []string
	for _, setting := range settings {
		paths = append(paths, setting.set(wanted))
	}
	response, err := c.Admin.UpdateQueue(ctx, &bbqv1.UpdateQueueRequest{Name: name, Settings: wanted,
		UpdateMask: &fieldmaskpb.FieldMask{Paths: paths}, AllowMissing: true})
	return response.GetQueue().GetSettings(), err
}
