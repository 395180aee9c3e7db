// Package bbqtest helps to test code that uses BBQ. [NewDelivery] tests a handler without a server, and
// [NewServer] starts a throw-away server for integration tests.
package bbqtest

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
	"bbq.internal/client/internal/testhook"
)

// Settlement is how a delivery was settled.
type Settlement string

// The settlements. A delivery stays Unsettled if its handler was cancelled.
const (
	Unsettled    Settlement = "unsettled"
	Acked        Settlement = "acked"
	Nacked       Settlement = "nacked"
	Snoozed      Settlement = "snoozed"
	DeadLettered Settlement = "dead-lettered"
)

// Outcome is what a server would have been told about a delivery.
type Outcome struct {
	Settlement Settlement
	// Reason is that of a nack, a dead letter, or a router's snooze for another worker.
	Reason string
	// Delay is that of a nack or a snooze. It is nil if the queue's backoff applies.
	Delay *time.Duration
	// Published has the messages of AckAndPublish or AckAndPublishToTopic.
	Published []Published
	// Extensions has the argument of each Extend.
	Extensions []time.Duration
	// Result is that of the ack, and Progress the latest. Only a message with an ID can have them.
	Result, Progress []byte
}

// Published is a message for a queue, or for a topic with a routing key.
type Published struct {
	bbq.Message
	Queue, Topic, RoutingKey string
}

// Delivery is a real [bbq.Delivery] that records how it is settled. Its fields may be set before it is used.
type Delivery struct {
	*bbq.Delivery
	recorder *recorder
}

// NewDelivery returns attempt 1 of message 1 of the queue "test". It panics if the message is a [bbq.JSON] of
// a value that has no JSON form.
func NewDelivery(message bbq.Message) *Delivery {
	now := time.Now()
	job := &Delivery{
		&bbq.Delivery{Message: message, Queue: "test", Sequence: 1, Attempt: 1, Receipt: "test-receipt",
			PublishedAt: now, LeaseExpiresAt: now.Add(30 * time.Second)},
		&recorder{outcome: Outcome{Settlement: Unsettled}},
	}
	if err := testhook.Attach(job.Delivery, job.recorder); err != nil {
		panic(err)
	}
	return job
}

// Run processes the delivery exactly as [bbq.Client.Work] does, and returns the outcome. It panics if the
// handler or a middleware is nil.
//
// With the message of a [bbq.Kind] and [bbq.Router.Handle], the kind's attempts, backoff, timeout and hook apply.
// Set Attempt to test the last attempt, and call Run inside testing/synctest to reach a timeout without waiting.
func (d *Delivery) Run(ctx context.Context, handler bbq.Handler, middleware ...bbq.Middleware) Outcome {
	if err := testhook.Process(ctx, d.Delivery, handler, middleware); err != nil {
		panic(err)
	}
	return d.Outcome()
}

// CancelMessage asks the handler to stop, as [bbq.Client.CancelMessage] does. It may come before or during Run.
func (d *Delivery) CancelMessage() { testhook.RequestCancel(d.Delivery) }

// Outcome returns what has happened to the delivery so far, including an AckLater.
func (d *Delivery) Outcome() Outcome {
	testhook.Flush(d.Delivery)
	d.recorder.mutex.Lock()
	defer d.recorder.mutex.Unlock()
	d.recorder.outcome.Progress = testhook.Progress(d.Delivery)
	return d.recorder.outcome
}

// recorder takes the place of the server for the calls that a delivery makes.
type recorder struct {
	bbqv1connect.QueueServiceClient

	mutex   sync.Mutex
	outcome Outcome
}

func (r *recorder) Ack(_ context.Context, request *bbqv1.AckRequest) (*bbqv1.AckResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.outcome.Settlement, r.outcome.Result = Acked, request.GetResults()[request.GetReceipts()[0]]
	return &bbqv1.AckResponse{}, nil
}

func (r *recorder) Nack(_ context.Context, request *bbqv1.NackRequest) (*bbqv1.NackResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.outcome.Settlement, r.outcome.Reason = Nacked, request.GetReason()
	switch request.GetAction() {
	case bbqv1.NackAction_NACK_ACTION_DEAD_LETTER:
		r.outcome.Settlement = DeadLettered
	case bbqv1.NackAction_NACK_ACTION_SNOOZE:
		r.outcome.Settlement = Snoozed
	}
	if request.GetDelay() != nil {
		delay := request.GetDelay().AsDuration()
		r.outcome.Delay = &delay
	}
	return &bbqv1.NackResponse{}, nil
}

func (r *recorder) Extend(_ context.Context, request *bbqv1.ExtendRequest) (*bbqv1.ExtendResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.outcome.Extensions = append(r.outcome.Extensions, request.GetLeaseDuration().AsDuration())
	return &bbqv1.ExtendResponse{}, nil
}

// Transact routes a topic's messages to no queue.
func (r *recorder) Transact(
	_ context.Context, request *bbqv1.TransactRequest,
) (*bbqv1.TransactResponse, error) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	r.outcome.Settlement = Acked
	for _, ack := range request.GetAcks() {
		r.outcome.Result = ack.GetResults()[ack.GetReceipts()[0]]
	}
	publish, response := request.GetPublishes()[0], new(bbqv1.PublishResponse)
	for _, wire := range publish.GetMessages() {
		message := bbq.Message{
			Body: slices.Clone(wire.GetBody()), Attributes: maps.Clone(wire.GetAttributes()),
			OrderingKey: wire.GetOrderingKey(), FairnessKey: wire.GetFairnessKey(),
			Priority:        wire.GetPriority(),
			Delay:           wire.GetDelay().AsDuration(),
			TimeToLive:      wire.GetTimeToLive().AsDuration(),
			DeduplicationID: wire.GetDeduplicationId(),
			ID:              wire.GetId(),
			Kind:            wire.GetKind(),
			Replace:         wire.GetIfExists() == bbqv1.IfExists_IF_EXISTS_REPLACE,
		}
		if wire.GetDeliverAt() != nil {
			message.DeliverAt = wire.GetDeliverAt().AsTime()
		}
		r.outcome.Published = append(r.outcome.Published,
			Published{message, publish.GetQueue(), publish.GetTopic(), publish.GetRoutingKey()})
		response.Results = append(response.Results, new(bbqv1.PublishResult))
	}
	return &bbqv1.TransactResponse{Publishes: []*bbqv1.PublishResponse{response}}, nil
}
