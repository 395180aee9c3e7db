package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"strconv"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const (
	bound = time.Minute
	// Anything faster than this did not wait for an idle timeout or for another transport.
	atOnce = 5 * time.Second
	// A lease that outlasts every scenario.
	longLease = bbq.LeaseDuration(10 * time.Minute)
)

// fixture is the state that every scenario gets.
type fixture struct {
	ctx           context.Context
	client        *bbq.Client
	profile       bbq.Profile
	queue         string
	messages      int
	subscriptions int
}

var stdin = bufio.NewReader(os.Stdin)

// ask sends a request to the test host and decodes its response.
func ask(what string, answer any) {
	say(map[string]string{"ask": what})
	line, err := stdin.ReadBytes('\n')
	must(err)
	var done struct{ Done string }
	must(json.Unmarshal(line, &done))
	same("the answer", done.Done, what)
	if answer != nil {
		must(json.Unmarshal(line, answer))
	}
}

func say(what map[string]string) {
	line, err := json.Marshal(what)
	must(err)
	fmt.Println(string(line))
}

// failure is the panic value that fails a scenario.
type failure struct{ error }

func must(err error) {
	if err != nil {
		panic(failure{err})
	}
}

func get[T any](value T, err error) T {
	must(err)
	return value
}

func pointerTo[T any](value T) *T { return &value }

func same(what string, actual, expected any) {
	if !reflect.DeepEqual(actual, expected) {
		found, wanted := fmt.Sprint(actual), fmt.Sprint(expected)
		panic(failure{fmt.Errorf("%s is %.300s, not %.300s", what, found, wanted)})
	}
}

func refused(what string, err error, code connect.Code, reason string) *bbq.Error {
	own, ok := errors.AsType[*bbq.Error](err)
	if !ok {
		panic(failure{fmt.Errorf("%s is not refused: %v", what, err)})
	}
	same(what, [2]string{own.Code.String(), own.Reason}, [2]string{code.String(), reason})
	return own
}

// work starts a worker and returns a function that stops it.
func (w *fixture) work(handler bbq.Handler, options ...bbq.WorkOption) (stop func()) {
	ctx, cancel := context.WithCancel(w.ctx)
	ended := make(chan error, 1)
	go func() { ended <- w.client.Work(ctx, w.queue, handler, options...) }()
	return func() {
		cancel()
		must(<-ended)
	}
}

func (w *fixture) subscribe(inFlight uint32) *bbq.Subscription {
	return w.client.Subscribe(w.ctx, w.queue, bbq.MaxInFlight(inFlight), longLease)
}

func (w *fixture) publish(bodies ...string) {
	var messages []bbq.Message
	for _, body := range bodies {
		messages = append(messages, bbq.Message{Body: []byte(body)})
	}
	get(w.client.PublishAll(w.ctx, w.queue, messages...))
}

func (w *fixture) publishNumbers(count int) {
	var numbers []string
	for number := range count {
		numbers = append(numbers, strconv.Itoa(number))
	}
	w.publish(numbers...)
}

// counts waits for these counts, and until no message is in its backoff.
func (w *fixture) counts(ready, leased uint64) {
	w.until(fmt.Sprintf("%d ready, %d leased", ready, leased), func(stats *bbqv1.QueueStats) bool {
		return stats.GetReady() == ready && stats.GetLeased() == leased && stats.GetScheduled()+stats.GetRetrying() == 0
	})
}

func (w *fixture) consumers(count uint64) {
	w.until(fmt.Sprintf("%d consumers", count),
		func(stats *bbqv1.QueueStats) bool { return stats.GetConsumers() == count })
}

// until polls the queue's stats until fact holds.
func (w *fixture) until(what string, fact func(*bbqv1.QueueStats) bool) {
	for end := time.Now().Add(bound); ; time.Sleep(20 * time.Millisecond) {
		shown := get(w.client.Admin.GetQueue(w.ctx, &bbqv1.GetQueueRequest{Name: w.queue}))
		stats := shown.GetQueue().GetStats()
		if fact(stats) {
			return
		}
		if time.Now().After(end) {
			panic(failure{fmt.Errorf("timed out waiting for %s; the stats are %v", what, stats)})
		}
	}
}

func (w *fixture) next(subscription *bbq.Subscription) *bbq.Delivery {
	ctx, cancel := context.WithTimeout(w.ctx, bound)
	defer cancel()
	delivery, err := subscription.Next(ctx)
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no delivery within %v", bound)
	}
	return get(delivery, err)
}

func (w *fixture) take(subscription *bbq.Subscription, count int) []*bbq.Delivery {
	var deliveries []*bbq.Delivery
	for range count {
		deliveries = append(deliveries, w.next(subscription))
	}
	return deliveries
}

func number(delivery *bbq.Delivery) int { return get(strconv.Atoi(string(delivery.Body))) }

func why(failed []*bbq.ReceiptError, err error) string {
	must(err)
	if len(failed) == 0 {
		return ""
	}
	return failed[0].Reason
}
