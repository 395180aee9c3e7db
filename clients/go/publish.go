package bbq

import (
	"context"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Published says where a message went: its number in its queue, and whether one with its deduplication id was there before.
type Published struct {
	Sequence  uint64
	Duplicate bool
}

// Routed is a queue that took a message of a topic, and the message's number there.
type Routed struct {
	Queue    string
	Sequence uint64
}

// Publish publishes one message and returns once it is confirmed.
func (c *Client) Publish(ctx context.Context, queue string, message Message) (Published, error) {
	wires := wires([]Message{message})
	ctx, span := send(ctx, queue, wires, false)
	published, err := c.publishToQueue(ctx, queue, wires)
	if err != nil {
		span.end(err)
		return Published{}, err
	}
	span.about(published[0].Sequence)
	span.end(nil)
	return published[0], nil
}

// PublishAll publishes messages, all or none, in order.
func (c *Client) PublishAll(ctx context.Context, queue string, messages ...Message) ([]Published, error) {
	wires := wires(messages)
	ctx, span := send(ctx, queue, wires, true)
	published, err := c.publishToQueue(ctx, queue, wires)
	span.end(err)
	return published, err
}

func (c *Client) publishToQueue(ctx context.Context, queue string, messages []*bbqv1.Message) ([]Published, error) {
	results, err := c.publish(ctx, toQueue(queue, messages))
	if err != nil {
		return nil, err
	}
	published := make([]Published, len(results))
	for at, result := range results {
		published[at] = Published{result.GetSequence(), result.GetDuplicate()}
	}
	return published, nil
}

// PublishToTopic publishes messages to a topic, all or none, and returns for each the queues that took it.
func (c *Client) PublishToTopic(ctx context.Context, topic, routingKey string, messages ...Message) ([][]Routed, error) {
	request := toTopic(topic, routingKey, messages)
	ctx, span := send(ctx, topic, request.GetMessages(), true)
	results, err := c.publish(ctx, request)
	span.end(err)
	if err != nil {
		return nil, err
	}
	routed := make([][]Routed, len(results))
	for at, result := range results {
		for _, one := range result.GetRouted() {
			routed[at] = append(routed[at], Routed{one.GetQueue(), one.GetSequence()})
		}
	}
	return routed, nil
}

func toQueue(queue string, messages []*bbqv1.Message) *bbqv1.PublishRequest {
	return &bbqv1.PublishRequest{Target: &bbqv1.PublishRequest_Queue{Queue: queue}, Messages: messages}
}

func toTopic(topic, routingKey string, messages []Message) *bbqv1.PublishRequest {
	target := &bbqv1.PublishRequest_Topic{Topic: topic}
	return &bbqv1.PublishRequest{Target: target, RoutingKey: routingKey, Messages: wires(messages)}
}

func (c *Client) publish(ctx context.Context, request *bbqv1.PublishRequest) ([]*bbqv1.PublishResult, error) {
	if len(request.GetMessages()) == 0 {
		return nil, nil
	}
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	call, first, err := c.producer.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer c.producer.end(call)
	request.ProducerId, request.RequestSequence, request.FirstUnconfirmedSequence = c.producer.id, call, first
	response, err := c.Queues.Publish(ctx, request)
	if err != nil {
		return nil, err
	}
	if len(response.GetResults()) != len(request.GetMessages()) {
		return nil, &Error{Code: connect.CodeInternal, Message: "the server's answer to a publish does not have one result for each message"}
	}
	return response.GetResults(), nil
}
