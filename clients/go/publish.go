package bbq

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"maps"
	"sync"
	"time"

	"connectrpc.com/connect/v2"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Published is the result of publishing one message to a queue.
type Published struct {
	// Sequence is the message's sequence number in the queue.
	Sequence uint64
	// Duplicate is true if nothing was stored, because the DeduplicationID was already known, or an unfinished
	// message has the same ID. Sequence is then the earlier message's.
	Duplicate bool
	// ID is the ID of a job from [Kind.Enqueue], for [Client.GetMessage]. Other calls leave it empty.
	ID string
}

// Publish publishes one message and returns once it is confirmed. The caller may then reuse its Body and
// Attributes, also after an error.
//
// Concurrent publishes to one queue share calls. A message waits up to 2 ms for the answer to an earlier call,
// or for as long as a call with its OrderingKey or ID is in flight. Each keeps its own result, deadline and
// span. Headers from [connect.NewClientContext] are not sent; [Client.PublishAll] sends them.
func (c *Client) Publish(ctx context.Context, queue string, message Message) (Published, error) {
	protos, err := toProtos(message)
	if err != nil {
		return Published{}, err
	}
	ctx, span := c.telemetry.startSend(ctx, queue, protos, false)
	result, err := c.publishOne(ctx, target{name: queue}, protos[0])
	if err == nil {
		span.setMessageID(result.GetSequence())
	}
	span.end(err)
	return toPublished(result), err
}

// PublishAll publishes up to 10,000 messages atomically and in order, and returns one result for each.
func (c *Client) PublishAll(ctx context.Context, queue string, messages ...Message) ([]Published, error) {
	protos, err := toProtos(messages...)
	if err != nil {
		return nil, err
	}
	ctx, span := c.telemetry.startSend(ctx, queue, protos, true)
	results, err := c.publish(ctx, toQueue(queue, protos))
	span.end(err)
	if err != nil {
		return nil, err
	}
	return allPublished(results), nil
}

func allPublished(results []*bbqv1.PublishResult) (published []Published) {
	for _, result := range results {
		published = append(published, toPublished(result))
	}
	return published
}

func toPublished(result *bbqv1.PublishResult) Published {
	return Published{Sequence: result.GetSequence(), Duplicate: result.GetDuplicate()}
}

func toQueue(queue string, messages []*bbqv1.Message) *bbqv1.PublishRequest {
	return &bbqv1.PublishRequest{Target: &bbqv1.PublishRequest_Queue{Queue: queue}, Messages: messages}
}

func (c *Client) publish(ctx context.Context, request *bbqv1.PublishRequest) ([]*bbqv1.PublishResult, error) {
	if len(request.GetMessages()) == 0 {
		return nil, nil
	}
	number := c.producers.begin(namespaceOf(request), time.Now())
	defer c.producers.end(number)
	request.ProducerId = number.producer.id
	request.RequestSequence, request.FirstUnconfirmedSequence = number.sequence, number.firstUnconfirmed
	response, err := c.Queues.Publish(ctx, request)
	if err != nil {
		return nil, err
	}
	if len(response.GetResults()) != len(request.GetMessages()) {
		return nil, &Error{Code: connect.CodeInternal,
			Message: "the server's response does not have one result per message"}
	}
	return response.GetResults(), nil
}

func (c *Client) transact(
	ctx context.Context, request *bbqv1.TransactRequest,
) (*bbqv1.TransactResponse, error) {
	number := c.producers.begin(namespaceOf(request), time.Now())
	defer c.producers.end(number)
	request.ProducerId = number.producer.id
	request.RequestSequence, request.FirstUnconfirmedSequence = number.sequence, number.firstUnconfirmed
	return c.Queues.Transact(ctx, request)
}

const (
	// unconfirmedMax is the widest span of unconfirmed sequence numbers that the server accepts.
	unconfirmedMax = 10_000
	// producerIdleMax is how long the server remembers a producer after its last request.
	producerIdleMax = 10 * time.Minute
)

// producers numbers publishes and transactions, so that the server can deduplicate retries. Each namespace has
// its own producer, because each may be on another cluster.
type producers struct {
	// mutex also guards each producer.
	mutex       sync.Mutex
	byNamespace map[string]*producer
	sweptAt     time.Time
}

type producer struct {
	id     string
	usedAt time.Time
	// first is the lowest unconfirmed sequence number, and next the one to assign next.
	first, next uint64
	// completed holds the finished sequence numbers above first.
	completed map[uint64]bool
}

// requestNumber identifies a request and its retries.
type requestNumber struct {
	producer                   *producer
	sequence, firstUnconfirmed uint64
}

// begin numbers a request, and drops idle producers. A running call keeps the one that it has.
func (p *producers) begin(namespace string, now time.Time) requestNumber {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if now.Sub(p.sweptAt) > producerIdleMax {
		p.sweptAt = now
		maps.DeleteFunc(p.byNamespace,
			func(_ string, one *producer) bool { return now.Sub(one.usedAt) > producerIdleMax })
	}
	current := p.byNamespace[namespace]
	if current == nil || current.next-current.first >= unconfirmedMax {
		current = &producer{id: randomID(), first: 1, next: 1, completed: map[uint64]bool{}}
		p.byNamespace[namespace] = current
	}
	current.usedAt = now
	current.next++
	return requestNumber{current, current.next - 1, current.first}
}

// end records that a call has finished and will not be retried.
func (p *producers) end(number requestNumber) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	used := number.producer
	used.completed[number.sequence] = true
	for used.completed[used.first] {
		delete(used.completed, used.first)
		used.first++
	}
}

// randomID returns 16 random bytes in hexadecimal.
func randomID() string {
	id := make([]byte, 16)
	// Read never returns an error: crypto/rand crashes the process instead.
	_, _ = rand.Read(id)
	return hex.EncodeToString(id)
}
