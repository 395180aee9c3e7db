package bbq

// Topics: their bindings, and publishing to them.

import (
	"context"
	"time"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// topicPageSize is the server's largest page of ListTopics.
const topicPageSize = 1000

// Topic copies each message to the queues whose bindings match it.
type Topic struct {
	Name      string
	Bindings  []Binding
	CreatedAt time.Time
	TopicSettings
}

// TopicSettings are what [Client.UpdateTopic] sets.
type TopicSettings struct {
	// DiscardUnroutable confirms and discards a message that matches no binding. By default its publish fails with
	// UNROUTABLE.
	DiscardUnroutable bool
}

// Binding selects the messages of a topic that a queue receives.
type Binding struct {
	Queue string
	// Pattern is matched against the routing key: dot-separated words, where * matches one word and # matches
	// zero or more. Empty matches all.
	Pattern string
	// Attributes must all be among a message's attributes; at most 16.
	Attributes map[string]string
}

func (b Binding) wire() *bbqv1.Binding {
	return &bbqv1.Binding{Queue: b.Queue, Pattern: b.Pattern, Attributes: b.Attributes}
}

// Routed names a queue that received a topic's message, and the message's sequence number there.
type Routed struct {
	Queue    string
	Sequence uint64
	// Duplicate is true if none of the message's queues has stored it; see [Published]. It is the same for all.
	Duplicate bool
}

// CreateTopic creates a topic. It succeeds if the topic exists.
func (c *Client) CreateTopic(ctx context.Context, name string) error {
	_, err := c.Admin.CreateTopic(ctx, &bbqv1.CreateTopicRequest{Name: name})
	return err
}

// UpdateTopic replaces the settings of a topic. It fails with TOPIC_NOT_FOUND if there is none.
func (c *Client) UpdateTopic(ctx context.Context, name string, settings TopicSettings) error {
	_, err := c.Admin.UpdateTopic(ctx,
		&bbqv1.UpdateTopicRequest{Name: name, DiscardUnroutable: &settings.DiscardUnroutable})
	return err
}

// DeleteTopic deletes a topic and its bindings. It fails with TOPIC_NOT_FOUND if there is none.
func (c *Client) DeleteTopic(ctx context.Context, name string) error {
	_, err := c.Admin.DeleteTopic(ctx, &bbqv1.DeleteTopicRequest{Name: name})
	return err
}

// ListTopics returns all topics that the token may see, ordered by name.
func (c *Client) ListTopics(ctx context.Context) ([]Topic, error) {
	var topics []Topic
	for token := ""; ; {
		page, err := c.Admin.ListTopics(ctx,
			&bbqv1.ListTopicsRequest{PageSize: topicPageSize, PageToken: token})
		if err != nil {
			return nil, err
		}
		for _, wire := range page.GetTopics() {
			topic := Topic{Name: wire.GetName(), CreatedAt: fromTimestamp(wire.GetCreatedAt())}
			topic.DiscardUnroutable = wire.GetDiscardUnroutable()
			for _, b := range wire.GetBindings() {
				topic.Bindings = append(topic.Bindings,
					Binding{b.GetQueue(), b.GetPattern(), b.GetAttributes()})
			}
			topics = append(topics, topic)
		}
		if token = page.GetNextPageToken(); token == "" {
			return topics, nil
		}
	}
}

// CreateBinding binds an existing queue to an existing topic. It succeeds if the binding exists.
func (c *Client) CreateBinding(ctx context.Context, topic string, binding Binding) error {
	_, err := c.Admin.CreateBinding(ctx, &bbqv1.CreateBindingRequest{Topic: topic, Binding: binding.wire()})
	return err
}

// DeleteBinding deletes a binding. It fails with BINDING_NOT_FOUND unless an identical one exists.
func (c *Client) DeleteBinding(ctx context.Context, topic string, binding Binding) error {
	_, err := c.Admin.DeleteBinding(ctx, &bbqv1.DeleteBindingRequest{Topic: topic, Binding: binding.wire()})
	return err
}

// PublishToTopic publishes one message and returns the queues that received it. If no binding matches, it fails with
// UNROUTABLE; see [TopicSettings].
// Concurrent publishes with the same topic and routing key share calls, as in [Client.Publish].
func (c *Client) PublishToTopic(
	ctx context.Context, topic, routingKey string, message Message,
) ([]Routed, error) {
	protos, err := toProtos(message)
	if err != nil {
		return nil, err
	}
	ctx, span := c.telemetry.startSend(ctx, topic, protos, false)
	result, err := c.publishOne(ctx, target{name: topic, routingKey: routingKey, isTopic: true}, protos[0])
	span.end(err)
	return queuesOf(result), err
}

// PublishAllToTopic publishes up to 10,000 messages atomically, and returns for each the queues that received
// it.
func (c *Client) PublishAllToTopic(
	ctx context.Context, topic, routingKey string, messages ...Message,
) ([][]Routed, error) {
	protos, err := toProtos(messages...)
	if err != nil {
		return nil, err
	}
	ctx, span := c.telemetry.startSend(ctx, topic, protos, true)
	results, err := c.publish(ctx, toTopic(topic, routingKey, protos))
	span.end(err)
	return toRouted(results), err
}

func toTopic(topic, routingKey string, messages []*bbqv1.Message) *bbqv1.PublishRequest {
	target := &bbqv1.PublishRequest_Topic{Topic: topic}
	return &bbqv1.PublishRequest{Target: target, RoutingKey: routingKey, Messages: messages}
}

func toRouted(results []*bbqv1.PublishResult) (routed [][]Routed) {
	for _, result := range results {
		routed = append(routed, queuesOf(result))
	}
	return routed
}

func queuesOf(result *bbqv1.PublishResult) (queues []Routed) {
	for _, one := range result.GetRouted() {
		queues = append(queues, Routed{one.GetQueue(), one.GetSequence(), result.GetDuplicate()})
	}
	return queues
}
