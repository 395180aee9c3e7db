package bbq

// A worker's prefetch: the messages that the server sends beyond its concurrency while its jobs are fast.
//
// If the jobs turn slow, the worker returns what it cannot start, so that another worker can. It keeps as
// many unsettled messages as its concurrency, because the server would send those again at once. So a
// handler that has settled its message and keeps running does not count.

import (
	"slices"
	"time"
)

// prefetchMax is the most messages that the server may send to a worker beyond its concurrency.
const prefetchMax = 1000

// prefetchWait is how long a buffered message may wait for a handler. It is a variable so that tests do not
// depend on speed.
var prefetchWait = 50 * time.Millisecond

// watchBuffer makes sure that returnOverdue will run. The caller holds the mutex.
func (s *Subscription) watchBuffer(after time.Duration) {
	if s.request.GetMaxPrefetch() > 0 && s.overdue == nil {
		s.overdue = time.AfterFunc(after, s.returnOverdue)
	}
}

// returnOverdue returns the leased messages beyond the concurrency, if the oldest has waited too long.
func (s *Subscription) returnOverdue() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.overdue = nil
	s.ready = slices.DeleteFunc(s.ready, (*Delivery).Lost)
	oldest := slices.IndexFunc(s.ready, func(delivery *Delivery) bool { return delivery.Receipt != "" })
	if oldest < 0 || s.stopping.Err() != nil {
		return
	}
	if left := s.waitMax - time.Since(s.ready[oldest].bufferedAt); left > 0 {
		s.watchBuffer(left)
		return
	}
	keep := int(s.request.GetConcurrency()) - s.leases.inProgress()
	var returned []string
	kept := s.ready[:0]
	for _, delivery := range s.ready {
		if len(kept) < keep || delivery.Receipt == "" {
			kept = append(kept, delivery)
		} else {
			returned = append(returned, delivery.Receipt)
		}
	}
	clear(s.ready[len(kept):])
	s.ready = kept
	s.leases.returnUnstarted(returned)
	notify(s.writable)
	s.watchBuffer(s.waitMax)
}
