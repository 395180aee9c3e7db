package bbq

// Ways to wait that the standard library lacks.

import (
	"context"
	"sync"
	"time"
)

// monitor is a mutex with a condition variable whose waits can be cancelled.
type monitor struct {
	sync.Mutex
	// woken is closed by broadcast; nil if nobody waits.
	woken chan struct{}
}

// broadcast makes all waiters check their condition. The caller holds the mutex.
func (m *monitor) broadcast() {
	if m.woken != nil {
		close(m.woken)
		m.woken = nil
	}
}

// wait blocks until the condition holds or ctx ends, and reports the condition. The caller holds the mutex.
func (m *monitor) wait(ctx context.Context, condition func() bool) bool {
	for !condition() {
		if ctx.Err() != nil {
			return false
		}
		if m.woken == nil {
			m.woken = make(chan struct{})
		}
		woken := m.woken
		m.Unlock()
		select {
		case <-woken:
		case <-ctx.Done():
		}
		m.Lock()
	}
	return true
}

// waitFor is wait with a timeout.
func (m *monitor) waitFor(timeout time.Duration, condition func() bool) bool {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return m.wait(ctx, condition)
}

// tasks is a sync.WaitGroup whose waits are not prolonged by tasks that begin later.
type tasks struct {
	mutex sync.Mutex
	// running is replaced by ended.
	running *sync.WaitGroup
}

func newTasks() *tasks { return &tasks{running: new(sync.WaitGroup)} }

// begin adds a task, which must call Done on the result.
func (t *tasks) begin() *sync.WaitGroup {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.running.Add(1)
	return t.running
}

// ended returns a channel that is closed when the tasks that run now have ended.
func (t *tasks) ended() <-chan struct{} {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	earlier, done := t.running, make(chan struct{})
	t.running = new(sync.WaitGroup)
	t.running.Add(1)
	go func(running *sync.WaitGroup) {
		defer running.Done()
		earlier.Wait()
		close(done)
	}(t.running)
	return done
}

// waitAll waits up to timeout for all channels to be closed.
func waitAll(timeout time.Duration, all ...<-chan struct{}) {
	over := time.After(timeout)
	for _, one := range all {
		select {
		case <-one:
		case <-over:
			return
		}
	}
}
