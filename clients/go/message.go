package bbq

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Message is a body with its options. The server enforces the limits. The zero value is a valid, empty
// message.
type Message struct {
	// Body is opaque to the server; at most limits.message_bytes, 4 MiB by default.
	Body []byte
	// Attributes has at most 64 entries, with 64 KiB in total.
	Attributes map[string]string
	// OrderingKey is at most 256 bytes. A [ByKey] queue delivers the messages of one key in order.
	OrderingKey string
	// Priority is 0 to 9. Higher priorities are delivered first.
	Priority uint32
	// Delay postpones the first delivery, by at most 30 days.
	Delay time.Duration
	// TimeToLive makes the message expire if it is not delivered in time; 0 means the queue's [TimeToLive].
	TimeToLive time.Duration
	// DeduplicationID is at most 256 bytes. Within the queue's [DeduplicationWindow], messages with the same
	// ID are stored once.
	DeduplicationID string
}

func (m Message) wire() *bbqv1.Message {
	return &bbqv1.Message{
		Body:            m.Body,
		Attributes:      m.Attributes,
		OrderingKey:     m.OrderingKey,
		Priority:        m.Priority,
		Delay:           duration(m.Delay),
		TimeToLive:      duration(m.TimeToLive),
		DeduplicationId: m.DeduplicationID,
	}
}

func toProtos(messages []Message) []*bbqv1.Message {
	protos := make([]*bbqv1.Message, len(messages))
	for i, message := range messages {
		protos[i] = message.wire()
	}
	return protos
}

// duration converts to protobuf, mapping 0 to an unset field.
func duration(given time.Duration) *durationpb.Duration {
	if given == 0 {
		return nil
	}
	return durationpb.New(given)
}

func fromTimestamp(given *timestamppb.Timestamp) time.Time {
	if given == nil {
		return time.Time{}
	}
	return given.AsTime()
}
