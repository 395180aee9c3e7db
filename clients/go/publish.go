package bbq

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"maps"
	"sync"
	"time"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Published is the result of publishing one message to a queue.
type Published struct {
	// Sequence is the message's sequence number in the queue.
	Sequence uint64
	// Duplicate is true if the deduplication ID was already known. Sequence is then the earlier message's.
	Duplicate bool
}

// Publish publishes one message and returns once it is confirmed. The caller may then reuse its Body and
// Attributes, also after an error.
//
// Concurrent publishes to one queue share calls: those that arrive while one is in flight go into the next.
// Each keeps its own result, deadline and span. A message gets a call of its own if it has 64 KiB or more, or
// once it has waited for 1 s or half of its deadline.
func (c *Client) Publish(ctx context.Context, queue string, message Message) (Published, error) {
	protos, err := toProtos(message)
	if err != nil {
		return Published{}, err
	}
	ctx, span := startSend(ctx, queue, protos, false)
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
	ctx, span := startSend(ctx, queue, protos, true)
	published, err := c.publishToQueue(ctx, queue, protos)
	span.end(err)
	return published, err
}

func (c *Client) publishToQueue(
	ctx context.Context, queue string, messages []*bbqv1.Message,
) ([]Published, error) {
	results, err := c.publish(ctx, toQueue(queue, messages))
	if err != nil {
		return nil, err
	}
	published := make([]Published, len(results))
	for i, result := range results {
		published[i] = toPublished(result)
	}
	return published, nil
}

func toPublished(result *bbqv1.PublishResult) Published {
	return Published{result.GetSequence(), result.GetDuplicate()}
}

func toQueue(queue string, messages []*bbqv1.Message) *bbqv1.PublishRequest {
	return &bbqv1.PublishRequest{Target: &bbqv1.PublishRequest_Queue{Queue: queue}, Messages: messages}
}

func (c *Client) publish(ctx context.Context, request *bbqv1.PublishRequest) ([]*bbqv1.PublishResult, error) {
	if len(request.GetMessages()) == 0 {
		return nil, nil
	}
	// Close must also wait for a call that has no sequence number yet.
	defer c.writes.begin().Done()
	ctx, cancel := withDeadline(ctx, Deadline)
	defer cancel()
	producer := c.producers.of(namespaceOf(request), time.Now())
	sequence, first, err := producer.begin(ctx)
	if err != nil {
		return nil, err
	}
	defer producer.end(sequence)
	request.ProducerId = producer.id
	request.RequestSequence, request.FirstUnconfirmedSequence = sequence, first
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

// unconfirmedMax is the widest span of unconfirmed sequence numbers. The server remembers no more outcomes
// than this.
const unconfirmedMax = 10_000

// producerIdleMax is how long the server remembers a producer after its last request.
const producerIdleMax = 10 * time.Minute

// producers has a producer for each namespace, because each may be on another cluster. A call that is stuck
// in one must not use up the window of the others.
type producers struct {
	closed <-chan struct{}

	mutex       sync.Mutex
	byNamespace map[string]usedProducer
	sweptAt     time.Time
}

type usedProducer struct {
	producer *producer
	usedAt   time.Time
}

func newProducers(closed <-chan struct{}) *producers {
	return &producers{closed: closed, byNamespace: map[string]usedProducer{}}
}

// of returns the producer of a namespace, and drops idle ones. A running call keeps the one that it has.
func (p *producers) of(namespace string, now time.Time) *producer {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if now.Sub(p.sweptAt) > producerIdleMax {
		p.sweptAt = now
		maps.DeleteFunc(p.byNamespace,
			func(_ string, used usedProducer) bool { return now.Sub(used.usedAt) > producerIdleMax })
	}
	producer := p.byNamespace[namespace].producer
	if producer == nil {
		producer = newProducer(p.closed)
	}
	p.byNamespace[namespace] = usedProducer{producer, now}
	return producer
}

// producer assigns sequence numbers to Publish calls, so that the server can deduplicate retries.
type producer struct {
	id string
	// closed unblocks begin when the client closes.
	closed <-chan struct{}

	mutex sync.Mutex
	// first is the lowest unconfirmed sequence number, and next the one to assign next.
	first, next uint64
	// completed holds the finished sequence numbers above first.
	completed map[uint64]struct{}
	// moved is closed when first advances; nil if there is no waiter.
	moved chan struct{}
}

func newProducer(closed <-chan struct{}) *producer {
	return &producer{id: randomID(), closed: closed, first: 1, next: 1, completed: map[uint64]struct{}{}}
}

// begin waits until the window has space, and returns a new sequence number and the lowest unconfirmed one.
func (p *producer) begin(ctx context.Context) (sequence, first uint64, err error) {
	for {
		p.mutex.Lock()
		if p.next-p.first < unconfirmedMax {
			defer p.mutex.Unlock()
			p.next++
			return p.next - 1, p.first, nil
		}
		if p.moved == nil {
			p.moved = make(chan struct{})
		}
		moved := p.moved
		p.mutex.Unlock()
		select {
		case <-moved:
		case <-p.closed:
			return 0, 0, errClientClosed
		case <-ctx.Done():
			return 0, 0, toError(ctx, dialError{ctx.Err()})
		}
	}
}

// end records that a call has finished and will not be retried.
func (p *producer) end(sequence uint64) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.completed[sequence] = struct{}{}
	before := p.first
	for {
		if _, ok := p.completed[p.first]; !ok {
			break
		}
		delete(p.completed, p.first)
		p.first++
	}
	if p.first > before && p.moved != nil {
		close(p.moved)
		p.moved = nil
	}
}

// randomID returns 16 random bytes in hexadecimal.
func randomID() string {
	id := make([]byte, 16)
	// Read never returns an error: crypto/rand crashes the process instead.
	_, _ = rand.Read(id)
	return hex.EncodeToString(id)
}
