package main

import (
	"crypto/rand"
	"encoding/base32"
	"fmt"
	"log"
	"strconv"
	"sync/atomic"
	"time"
)

const (
	bodyBytes = 200
	idDigits  = 10
	idOffset  = 1_000_000_000 // Gives every id the same number of digits.
	batchSize = 10
)

// pool is the source of the bodies. It is random, so that a server gains little from compression.
var pool = func() []byte {
	random := make([]byte, 1<<22)
	must(rand.Read(random))
	return base32.StdEncoding.AppendEncode(nil, random)
}()

func padding(id int) []byte {
	return pool[id*bodyBytes%(len(pool)-bodyBytes):][:bodyBytes-idDigits]
}

// A queue numbers its messages, to prove that each is received and deleted exactly once.
type queue struct {
	url                     string
	admin                   *client
	sent, received, deleted atomic.Int64
	seen                    []atomic.Bool
}

func createQueue(s *server) *queue {
	q := &queue{admin: connect(s)}
	s.queues++
	// No message may become visible again during a workload.
	const input = `{"QueueName":"bench-%d","Attributes":{"VisibilityTimeout":"900"}}`
	q.admin.input = fmt.Appendf(nil, input, s.queues)
	for url := range values(q.admin.call("CreateQueue"), `"QueueUrl"`) {
		q.url = string(url)
	}
	return q
}

// send sends `count` messages in one request.
func (q *queue) send(c *client, count int) int {
	first := int(q.sent.Add(int64(count))) - count
	body := func(b []byte, index int) []byte {
		b = strconv.AppendInt(join(b, `"MessageBody":"`), int64(idOffset+first+index), 10)
		return append(append(b, padding(first+index)...), '"')
	}
	if count > 1 {
		c.callBatch("SendMessageBatch", q.url, count, body)
	} else {
		c.input = append(body(join(c.input[:0], `{"QueueUrl":"`, q.url, `",`), 0), '}')
		c.call("SendMessage")
	}
	return count
}

// receive appends the receipt handles of up to `limit` messages, which are valid until c's next call.
func (q *queue) receive(c *client, limit, waitSeconds int, handles [][]byte, each func(id int)) [][]byte {
	c.input = join(c.input[:0], `{"QueueUrl":"`, q.url, `","MaxNumberOfMessages":`, strconv.Itoa(limit),
		`,"WaitTimeSeconds":`, strconv.Itoa(waitSeconds), "}")
	response := c.call("ReceiveMessage")
	for body := range values(response, `"Body"`) {
		id := must(strconv.Atoi(string(body[:min(idDigits, len(body))]))) - idOffset
		if id < 0 || id >= len(q.seen) || string(body[idDigits:]) != string(padding(id)) {
			log.Fatalf("%s: received a message that was not sent: %s", c.server.name, body)
		} else if q.seen[id].Swap(true) {
			log.Fatalf("%s: received message %d twice", c.server.name, id)
		}
		q.received.Add(1)
		each(id)
	}
	for handle := range values(response, `"ReceiptHandle"`) {
		handles = append(handles, handle)
	}
	return handles
}

func (q *queue) delete(c *client, handles [][]byte, batched bool) {
	handle := func(b []byte, index int) []byte {
		return append(append(join(b, `"ReceiptHandle":"`), handles[index]...), '"')
	}
	if batched {
		c.callBatch("DeleteMessageBatch", q.url, len(handles), handle)
	} else {
		c.input = append(handle(join(c.input[:0], `{"QueueUrl":"`, q.url, `",`), 0), '}')
		c.call("DeleteMessage")
	}
	q.deleted.Add(int64(len(handles)))
}

// consume receives and deletes up to `limit` messages, and returns their number: 0 if none is left.
func (q *queue) consume(c *client, limit int) int {
	var buffer [batchSize][]byte
	for start := time.Now(); q.received.Load() < q.sent.Load(); {
		if handles := q.receive(c, limit, 0, buffer[:0], func(int) {}); len(handles) > 0 {
			q.delete(c, handles, limit > 1)
			return len(handles)
		} else if time.Since(start) > callTimeout {
			log.Fatalf("%s: only %d of %d messages arrived", c.server.name, q.received.Load(), q.sent.Load())
		}
	}
	return 0
}

// finish checks that the counts agree and that the server has no message left, and deletes the queue.
func (q *queue) finish() {
	c := q.admin
	c.input = join(nil, `{"QueueUrl":"`, q.url, `","AttributeNames":["All"]}`)
	response, left := c.call("GetQueueAttributes"), ""
	for _, name := range []string{"Messages", "MessagesNotVisible"} {
		for count := range values(response, `"ApproximateNumberOf`+name+`"`) {
			left += string(count)
		}
	}
	sent, received, deleted := q.sent.Load(), q.received.Load(), q.deleted.Load()
	if received != sent || deleted != sent || left != "00" {
		log.Fatalf("%s: sent %d, received %d, deleted %d; attributes: %s",
			c.server.name, sent, received, deleted, response)
	}
	c.input = join(nil, `{"QueueUrl":"`, q.url, `"}`)
	c.call("DeleteQueue")
	check(c.conn.Close())
}
