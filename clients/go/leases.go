package bbq

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// leaseMin is the shortest lease that the server grants.
const leaseMin = time.Second

// idleWait is how far away the next extension is while no lease is held.
const idleWait = time.Hour

var errNotExtended = fmt.Errorf("%w (no extension succeeded within its duration)", ErrLeaseLost)

// leases tracks the leases of one session. It extends them all three times per lease duration, whatever the
// state of the stream, and marks a delivery as lost when the server says so or when its lease runs out. It
// times them by the monotonic clock, because the server's wall clock may differ from ours.
type leases struct {
	client *Client
	queue  string
	// timer fires at extendAt or at the next expiry, whichever is first.
	timer *time.Timer
	// decided is signalled when a stale lease may have been confirmed or given up.
	decided chan struct{}

	mutex sync.Mutex
	held  map[string]*lease
	// length is the lease duration of the latest delivery.
	length   time.Duration
	extendAt time.Time
}

type lease struct {
	delivery  *Delivery
	expiresAt time.Time
	// taken is set when the application gets the delivery.
	taken bool
	// stale is set until an Extend confirms a delivery that arrived late by our wall clock. It may have
	// waited in a socket buffer while the process was frozen, so that another consumer has its message.
	stale bool
}

func newLeases(client *Client, queue string, decided chan struct{}) *leases {
	return &leases{client: client, queue: queue, timer: time.NewTimer(0), decided: decided,
		held: map[string]*lease{}, extendAt: time.Now().Add(idleWait)}
}

// hold tracks the lease of a new delivery.
func (l *leases) hold(delivery *Delivery, wire *bbqv1.Delivery) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	now, remaining := time.Now(), wire.GetLeaseRemaining().AsDuration()
	l.length = max(wire.GetLeaseDuration().AsDuration(), leaseMin)
	stale := wire.GetLeaseExpiresAt() != nil && delivery.LeaseExpiresAt.Sub(now) < remaining/2
	l.held[delivery.Receipt] = &lease{delivery: delivery, expiresAt: now.Add(remaining), stale: stale}
	if due := now.Add(remaining / 3); stale {
		l.extendAt = now
		l.timer.Reset(0)
	} else if due.Before(l.extendAt) {
		l.extendAt = due
		l.timer.Reset(0)
	}
}

// take records that the application gets a buffered delivery. It does not if the lease is over, or
// if it is stale, in which case the delivery must stay in the buffer.
func (l *leases) take(receipt string) (taken, stale bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	lease := l.held[receipt]
	if lease == nil || lease.stale {
		return false, lease != nil
	}
	if lease.taken = time.Now().Before(lease.expiresAt); !lease.taken {
		l.expire(lease)
	}
	return lease.taken, false
}

// release stops extending a lease. It may be called on a nil *leases.
func (l *leases) release(receipt string) {
	if l != nil {
		l.mutex.Lock()
		defer l.mutex.Unlock()
		delete(l.held, receipt)
	}
}

// releaseBuffered stops extending the leases of untaken deliveries, and returns the taken ones.
func (l *leases) releaseBuffered() (taken []*Delivery) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for receipt, lease := range l.held {
		if lease.taken {
			taken = append(taken, lease.delivery)
		} else {
			delete(l.held, receipt)
		}
	}
	return taken
}

// inProgress counts the taken deliveries that are neither settled nor lost.
func (l *leases) inProgress() (count int) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, lease := range l.held {
		if lease.taken && !lease.delivery.Settled() && !lease.delivery.Lost() {
			count++
		}
	}
	return count
}

func (l *leases) receipts() []string {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return slices.Collect(maps.Keys(l.held))
}

// lose handles the server's report that a lease is lost.
func (l *leases) lose(failure *ReceiptError) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if lease := l.held[failure.Receipt]; lease != nil {
		delete(l.held, failure.Receipt)
		lease.delivery.markLost(failure)
		if failure.Reason == "EXPIRED" || failure.Reason == "TIMED_OUT" {
			l.refundIfBuffered(lease)
		}
	}
}

// expire handles a lease that has run out by our clock. While a handler or a settlement is still at work, the
// extensions go on, because a late one keeps the message from a second consumer.
func (l *leases) expire(lease *lease) {
	if isInUse := lease.delivery.markLost(errNotExtended); !isInUse {
		delete(l.held, lease.delivery.Receipt)
		notify(l.decided)
		l.refundIfBuffered(lease)
	}
}

// refundIfBuffered tells the server not to count the attempt of a message that was never started.
func (l *leases) refundIfBuffered(lease *lease) {
	if !lease.taken {
		l.nackUnstarted(lease.delivery.Receipt)
	}
}

// returnUnstarted gives buffered messages back to the queue. If the nack fails, their leases run out.
func (l *leases) returnUnstarted(receipts []string) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, receipt := range receipts {
		delete(l.held, receipt)
	}
	l.nackUnstarted(receipts...)
}

func (l *leases) nackUnstarted(receipts ...string) {
	items := make([]tracedSettlement, len(receipts))
	for i, receipt := range receipts {
		items[i].settlement = settlement{receipt, disposition{unstarted: true}}
	}
	l.client.settler(l.queue).putAll(func(outcome[struct{}]) {}, items...)
}

// resumed records that a stream which was requested at sent has taken over these leases. The server renews
// them by the queue's current lease duration, which may have changed, so an Extend follows immediately.
func (l *leases) resumed(receipts []string, sent time.Time) {
	if len(receipts) == 0 {
		return
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.renew(receipts, sent.Add(l.length))
	l.extendAt = sent
	l.timer.Reset(0)
}

func (l *leases) renew(receipts []string, expiresAt time.Time) {
	for _, receipt := range receipts {
		if lease := l.held[receipt]; lease != nil && lease.expiresAt.Before(expiresAt) {
			lease.expiresAt = expiresAt
		}
	}
}

// run extends and expires leases until ctx ends. Each call has its own goroutine, so that one which hangs
// delays neither an expiry nor the next call.
func (l *leases) run(ctx context.Context) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for {
		select {
		case <-l.timer.C:
			if due, length := l.tick(time.Now()); len(due) > 0 {
				calls.Go(func() { l.extend(ctx, due, length) })
			}
		case <-ctx.Done():
			return
		}
	}
}

// tick expires leases and sets the timer. It returns the receipts to extend now, and by how much.
func (l *leases) tick(now time.Time) (due []string, length time.Duration) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	wait := idleWait
	for _, lease := range l.held {
		if left := lease.expiresAt.Sub(now); left > 0 {
			wait = min(wait, left)
		} else {
			l.expire(lease)
		}
	}
	if len(l.held) == 0 {
		l.extendAt = now.Add(wait)
	} else if !now.Before(l.extendAt) {
		due, l.extendAt = slices.Collect(maps.Keys(l.held)), now.Add(l.length/3)
	}
	l.timer.Reset(min(wait, l.extendAt.Sub(now)))
	return due, l.length
}

func (l *leases) extend(ctx context.Context, receipts []string, length time.Duration) {
	// The server starts the new lease later than this, so counting from here is conservative.
	expiresAt := time.Now().Add(length)
	ctx, cancel := context.WithDeadline(ctx, expiresAt)
	defer cancel()
	failed, err := l.client.Extend(ctx, l.queue, receipts, length)
	if err != nil {
		return
	}
	for _, failure := range failed {
		l.lose(failure)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.renew(receipts, expiresAt)
	for _, receipt := range receipts {
		if lease := l.held[receipt]; lease != nil {
			lease.stale = false
		}
	}
	notify(l.decided)
}
