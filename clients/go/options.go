package bbq

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"time"
)

// WorkOption is an option of [Client.Work].
type WorkOption interface {
	apply(opts *consumerOptions)
}

// SubscribeOption is an option of [Client.Subscribe] and [Client.Work].
type SubscribeOption interface {
	WorkOption
	forSubscribe()
}

// ReceiveOption is an option of [Client.Receive], [Client.Subscribe] and [Client.Work].
type ReceiveOption interface {
	SubscribeOption
	forReceive()
}

// GraceTime is how long running handlers may continue after [Client.Work] is stopped: 25 s by default. The
// worker also fails if cancelled handlers hold all slots of a queue for this long, but at least 2 s.
type GraceTime time.Duration

// Concurrency is how many messages of each queue are processed at once: by default 8 for [Client.Work] and 1
// for [Client.Subscribe]; 0 means 1.
type Concurrency uint32

// QueueConcurrency overrides the [Concurrency] for the queues that it names; 0 means 1. [Client.WorkQueues]
// fails if one of them has no handler.
type QueueConcurrency map[string]uint32

// inFlightDefault is a subscription's default [MaxInFlight]. The server's own is one message at a time.
const inFlightDefault = 100

// MaxInFlight is the most messages leased from one queue, up to 10,000. The default, 0, means 100 for
// [Client.Subscribe]. For [Client.Work] it means the [Concurrency] and a prefetch of up to 1,000, which the
// server sizes by how long the jobs take. Any other value is a hard limit, and turns the prefetch off.
// [QueueMaxInFlight] limits all consumers together.
type MaxInFlight uint32

// MaxInFlightBytes is the most bytes leased at once: 16 MiB by default. One message is always allowed.
type MaxInFlightBytes uint64

// LeaseDuration is how long a lease lasts unless it is extended: 1 s to 12 h. It is a setting of a queue, 30
// s by default, and an option of each consumer.
type LeaseDuration time.Duration

// ConsumerName is the name shown by `bbq leases`; at most 128 bytes. The default is PROGRAM@HOST:PID.
type ConsumerName string

type consumerOptions struct {
	concurrency, inFlight uint32
	prefetch              uint32
	inFlightBytes         uint64
	lease, grace          time.Duration
	name, livenessFile    string
	middleware            []Middleware
	queueConcurrency      QueueConcurrency
	// sessionID is the same for all queues of a worker, so that the server sees its crash as one event.
	sessionID string
}

func (g GraceTime) apply(opts *consumerOptions) { opts.grace = time.Duration(g) }
func (c Concurrency) apply(opts *consumerOptions) {
	opts.concurrency = max(uint32(c), 1)
}
func (q QueueConcurrency) apply(opts *consumerOptions) { maps.Copy(opts.queueConcurrency, q) }
func (m MaxInFlight) apply(opts *consumerOptions)      { opts.inFlight = uint32(m) }
func (m MaxInFlightBytes) apply(opts *consumerOptions) {
	opts.inFlightBytes = uint64(m)
}
func (l LeaseDuration) apply(opts *consumerOptions) {
	opts.lease = time.Duration(l)
}
func (c ConsumerName) apply(opts *consumerOptions) { opts.name = string(c) }

func (Concurrency) forSubscribe()      {}
func (MaxInFlight) forSubscribe()      {}
func (MaxInFlightBytes) forSubscribe() {}
func (LeaseDuration) forSubscribe()    {}
func (ConsumerName) forSubscribe()     {}

func (LeaseDuration) forReceive() {}
func (ConsumerName) forReceive()  {}

// consumerNameBytesMax is the server's limit on a [ConsumerName].
const consumerNameBytesMax = 128

var defaultConsumerName = sync.OnceValue(func() string {
	program := "go"
	if len(os.Args) > 0 {
		program = filepath.Base(os.Args[0])
	}
	// The name is only for people, so it can do without the host.
	host, _ := os.Hostname()
	return formatConsumerName(program, host, os.Getpid())
})

func formatConsumerName(program, host string, pid int) string {
	place := fmt.Sprintf("@%s:%d", truncate(host, consumerNameBytesMax/2), pid)
	return truncate(program, consumerNameBytesMax-len(place)) + place
}

func (o consumerOptions) consumerName() string { return cmp.Or(o.name, defaultConsumerName()) }
