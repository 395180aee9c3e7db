package bbq

import (
	"context"
	"sync"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// leaseMin is the shortest lease that the server grants.
const leaseMin = time.Second

// leases tracks the leases of one subscription, and extends each at half its duration until it is settled or
// lost. It uses only the monotonic clock, because the server's wall clock may differ from ours. release may
// be called on a nil *leases.
type leases struct {
	client *Client
	queue  string

	mutex sync.Mutex
	// length is the lease duration: the requested one or the longest seen, whichever is greater.
	length time.Duration
	held   map[string]*lease
	// changed is signalled when a lease is added.
	changed chan struct{}
	// used is set by the first lease.
	used bool
	// empty is closed when the last lease is gone; nil unless whenEmpty was called.
	empty chan struct{}
}

type lease struct {
	delivery       *Delivery
	due, expiresAt time.Time
}

func newLeases(client *Client, queue string, length time.Duration) *leases {
	return &leases{
		client: client, queue: queue, length: max(length, leaseMin), held: map[string]*lease{},
		changed: make(chan struct{}, 1),
	}
}

// hold tracks a lease that expires after remaining; 0 means the current lease duration.
func (l *leases) hold(delivery *Delivery, remaining time.Duration) {
	if delivery.Receipt == "" {
		return
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if remaining == 0 {
		remaining = l.length
	}
	l.length, l.used = max(l.length, remaining), true
	now := time.Now()
	l.held[delivery.Receipt] = &lease{delivery: delivery, due: now.Add(remaining / 2),
		expiresAt: now.Add(remaining)}
	select {
	case l.changed <- struct{}{}:
	default:
	}
}

// release stops tracking the lease of a settled message.
func (l *leases) release(receipt string) {
	if l == nil {
		return
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.forget(receipt)
}

func (l *leases) forget(receipt string) *lease {
	lease := l.held[receipt]
	delete(l.held, receipt)
	if len(l.held) == 0 && l.empty != nil {
		close(l.empty)
		l.empty = nil
	}
	return lease
}

// markLost stops tracking these leases and cancels their handlers.
func (l *leases) markLost(receipts ...string) {
	var lost []*lease
	l.mutex.Lock()
	for _, receipt := range receipts {
		if lease := l.forget(receipt); lease != nil {
			lost = append(lost, lease)
		}
	}
	l.mutex.Unlock()
	for _, lease := range lost {
		lease.delivery.markLost()
	}
}

// isValid reports whether a message may still be passed to the application. It drops an expired lease.
func (l *leases) isValid(receipt string) bool {
	if receipt == "" {
		return true
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	lease, ok := l.held[receipt]
	if ok && time.Now().After(lease.expiresAt) {
		l.forget(receipt)
		return false
	}
	return ok
}

func (l *leases) deliveries() []*Delivery {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	var deliveries []*Delivery
	for _, lease := range l.held {
		deliveries = append(deliveries, lease.delivery)
	}
	return deliveries
}

func (l *leases) receipts() []string {
	var receipts []string
	for _, delivery := range l.deliveries() {
		receipts = append(receipts, delivery.Receipt)
	}
	return receipts
}

func (l *leases) isEmpty() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return len(l.held) == 0
}

// wasUsed reports whether there ever was a lease. An [AtMostOnce] queue has none.
func (l *leases) wasUsed() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return l.used
}

// whenEmpty returns a channel that is closed when no lease is left. Call it only once no more can arrive.
func (l *leases) whenEmpty() <-chan struct{} {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.empty == nil {
		l.empty = make(chan struct{})
	}
	empty := l.empty
	if len(l.held) == 0 {
		close(empty)
		l.empty = nil
	}
	return empty
}

// extendLoop extends leases as they become due, until ctx ends.
func (l *leases) extendLoop(ctx context.Context) {
	for ctx.Err() == nil {
		wait, length, due := l.due()
		if len(due) > 0 {
			l.extend(ctx, length, due)
			continue
		}
		select {
		case <-time.After(wait):
		case <-l.changed:
			// The new lease may be due first, but rarely sooner than leaseMin/2. Sleeping avoids a scan per
			// message.
			_ = sleep(ctx, min(wait, leaseMin/4))
		case <-ctx.Done():
		}
	}
}

// due returns the time until the next extension or, if one is due, all receipts that are due or nearly due.
// It also returns the lease duration.
func (l *leases) due() (wait, length time.Duration, receipts []string) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	now := time.Now()
	wait = time.Hour
	for _, lease := range l.held {
		wait = min(wait, lease.due.Sub(now))
	}
	if wait > 0 {
		return wait, l.length, nil
	}
	for receipt, lease := range l.held {
		if lease.due.Before(now.Add(l.length / 8)) {
			receipts = append(receipts, receipt)
		}
	}
	return 0, l.length, receipts
}

func (l *leases) extend(ctx context.Context, length time.Duration, receipts []string) {
	// The server starts the new lease later than this, so counting from here is conservative.
	started := time.Now()
	// An extension is sent at half the lease, so a later response would come too late.
	ctx, cancel := context.WithTimeout(ctx, length/2)
	defer cancel()
	failed, err := l.client.Extend(ctx, l.queue, receipts, length)
	var lost []string
	for _, failure := range failed {
		lost = append(lost, failure.Receipt)
	}
	l.markLost(lost...)
	l.mutex.Lock()
	defer l.mutex.Unlock()
	for _, receipt := range receipts {
		lease, ok := l.held[receipt]
		switch {
		case !ok:
		case err != nil:
			lease.due = time.Now().Add(length / 8)
		default:
			lease.due, lease.expiresAt = started.Add(length/2), started.Add(length)
		}
	}
}

func lostReceipts(failures []*bbqv1.ReceiptFailure) []string {
	var receipts []string
	for _, failure := range failures {
		receipts = append(receipts, failure.GetReceipt())
	}
	return receipts
}
