package bbq

import (
	"slices"
	"sync"
	"time"
)

// batcher groups items into calls, in the order of put. There is no linger time: a batch is sent as soon as a
// call slot is free, and the next batch fills while it is in flight.
type batcher[Item, Result any] struct {
	// call sends a batch and returns one outcome per item.
	call func([]Item) []outcome[Result]
	// The limits of a batch, which always has at least one item. A bytesMax of 0 means no limit.
	itemsMax, bytesMax int
	size               func(Item) int
	// callsMax is how many calls may be in flight; 0 means one.
	callsMax int
	// gather runs before each call, so that more items can join it. It may be nil.
	gather func()

	mutex   sync.Mutex
	waiting []entry[Item, Result]
	// running is the number of goroutines that make calls.
	running int
	// taken counts the accepted items, and sent those that have been put into a batch.
	taken, sent uint64
	// inFlight holds the index of the first item of each running call.
	inFlight []uint64
	flushes  []flush
	// enough is signalled when the number of waiting items reaches awaited.
	enough  chan struct{}
	awaited int
}

type outcome[Result any] struct {
	result Result
	err    error
}

type entry[Item, Result any] struct {
	item Item
	size int
	done func(outcome[Result])
}

// flush is a waiter whose done is closed when the first `taken` items have an outcome.
type flush struct {
	taken uint64
	done  chan struct{}
}

// put queues an item. done is called with its outcome.
func (b *batcher[Item, Result]) put(item Item, done func(outcome[Result])) { b.putAll(done, item) }

// putAll queues items at once, so that only the limits of a batch separate them.
func (b *batcher[Item, Result]) putAll(done func(outcome[Result]), items ...Item) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	for _, item := range items {
		entry := entry[Item, Result]{item: item, done: done}
		if b.bytesMax > 0 {
			entry.size = b.size(item)
		}
		b.waiting = append(b.waiting, entry)
		b.taken++
		if len(b.waiting) == b.awaited {
			notify(b.enough)
		}
		if b.running < max(b.callsMax, 1) {
			b.running++
			go b.run()
		}
	}
}

// count returns the number of items that are not in a batch yet.
func (b *batcher[Item, Result]) count() int {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	return len(b.waiting)
}

// await blocks until count items are waiting or bound has passed.
func (b *batcher[Item, Result]) await(count int, bound time.Duration) {
	enough := make(chan struct{}, 1)
	b.mutex.Lock()
	b.awaited, b.enough = count, enough
	b.mutex.Unlock()
	if b.count() < count {
		waitAll(bound, enough)
	}
}

// flushed returns a channel that is closed when every item put so far has an outcome.
func (b *batcher[Item, Result]) flushed() <-chan struct{} {
	done := make(chan struct{})
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if b.firstPending() == b.taken {
		close(done)
	} else {
		b.flushes = append(b.flushes, flush{b.taken, done})
	}
	return done
}

func (b *batcher[Item, Result]) run() {
	for first, batch := b.next(); batch != nil; first, batch = b.next() {
		items := make([]Item, len(batch))
		for i, entry := range batch {
			items[i] = entry.item
		}
		for i, outcome := range b.call(items) {
			batch[i].done(outcome)
		}
		b.complete(first)
	}
}

// firstPending returns the index of the first item without an outcome.
func (b *batcher[Item, Result]) firstPending() uint64 {
	if len(b.inFlight) == 0 {
		return b.sent
	}
	return slices.Min(b.inFlight)
}

// complete records the end of the call whose first item has this index.
func (b *batcher[Item, Result]) complete(first uint64) {
	b.mutex.Lock()
	defer b.mutex.Unlock()
	i := slices.Index(b.inFlight, first)
	b.inFlight = slices.Delete(b.inFlight, i, i+1)
	for firstPending := b.firstPending(); len(b.flushes) > 0 && b.flushes[0].taken <= firstPending; {
		close(b.flushes[0].done)
		b.flushes = b.flushes[1:]
	}
}

// next takes the next batch and returns it with the index of its first item. If nothing is waiting it returns
// nil, and the calling goroutine must exit.
func (b *batcher[Item, Result]) next() (uint64, []entry[Item, Result]) {
	if b.gather != nil {
		b.gather()
	}
	b.mutex.Lock()
	defer b.mutex.Unlock()
	if len(b.waiting) == 0 {
		b.running--
		return 0, nil
	}
	count := batchLength(b.waiting, b.itemsMax, b.bytesMax,
		func(e entry[Item, Result]) int { return e.size })
	batch := b.waiting[:count:count]
	b.waiting = b.waiting[count:]
	first := b.sent
	b.inFlight = append(b.inFlight, first)
	b.sent += uint64(count)
	return first, batch
}

// batchLength returns how many of the waiting items fit a batch: at least one. A bytesMax of 0 is no limit.
func batchLength[Item any](waiting []Item, itemsMax, bytesMax int, size func(Item) int) int {
	count, bytes := 0, 0
	for count < len(waiting) && count < itemsMax {
		bytes += size(waiting[count])
		if count > 0 && bytesMax > 0 && bytes > bytesMax {
			break
		}
		count++
	}
	return count
}
