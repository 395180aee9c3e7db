package bbq

import (
	"bytes"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"reflect"
	"time"
	"unicode/utf8"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// Message is a body with its options. The server enforces the limits. The zero value is a valid, empty
// message.
type Message struct {
	// Body is opaque to the server; at most limits.message_bytes, 4,000 KiB by default.
	Body []byte
	// Attributes has at most 64 entries, with 64 KiB in total.
	Attributes map[string]string
	// OrderingKey is at most 256 bytes. A [ByKey] queue delivers the messages of one key in order.
	OrderingKey string
	// FairnessKey is at most 256 bytes, typically a tenant's ID. In an [Unordered] queue, a key with many
	// waiting messages does not delay those with few; see also [MaxInFlightPerKey]. Other queues reject it
	// with FAIRNESS_KEY_NOT_SUPPORTED.
	FairnessKey string
	// Priority is 0 to 9. Higher priorities are delivered first.
	Priority uint32
	// Delay postpones the first delivery, by at most 10 years.
	Delay time.Duration
	// DeliverAt postpones the first delivery until this time on the server's clock, at most 10 years ahead. The
	// zero time means none. It cannot be combined with Delay.
	DeliverAt time.Time
	// TimeToLive makes the message expire if it is not delivered in time; 0 means the queue's [TimeToLive].
	TimeToLive time.Duration
	// DeduplicationID is at most 256 bytes. Within the queue's [DeduplicationWindow], messages with the same
	// ID are stored once.
	DeduplicationID string
	// ID names the message in its queue, for [Client.GetMessage] and [Client.CancelMessage]; at most 256 bytes.
	// While a message with this ID is unfinished, another is not stored, and its publish says Duplicate.
	ID string
	// Replace takes the place of an unfinished message with the same ID. A running one may finish first, but is
	// not retried.
	Replace bool
	// Kind is the type of the job, such as "send_invoice", for a queue that carries several. It is shown in lists,
	// logs and spans. At most 128 bytes, without control characters.
	Kind string

	// invalid is why [JSON] or a [Kind] could not build the message, or nil.
	invalid error
	// randomID is the ID that [Kind.Message] has drawn, or empty.
	randomID string
}

// JSON returns a message whose body is the value encoded by [encoding/json], with the attribute content-type
// set to application/json. If the value has no JSON form (NaN, a channel, a cycle, a string that is not UTF-8),
// publishing the message fails with InvalidArgument.
func JSON(value any) Message {
	body, err := encodeJSON(value)
	if err != nil {
		err = fmt.Errorf("cannot encode a message as JSON: %w", err)
	}
	return Message{Body: body, Attributes: map[string]string{"content-type": "application/json"},
		invalid: err}
}

// DecodeJSON decodes a delivery's body with [encoding/json], whatever its content-type. Missing fields are
// zero values, and null is an error unless T can be nil. If T or *T has a method Validate() error, it then
// checks the value, unless that is a nil pointer.
//
// Nothing is rounded, replaced or cut. A number in an interface is a float64 if that holds it, and otherwise an
// [encoding/json.Number]. A number that its field cannot hold is an error, and so are text that is not UTF-8, a
// repeated key, and an array of another length.
//
// The error wraps its cause and a [Permanent], so a handler that returns it dead-letters the message.
func DecodeJSON[T any](job *Delivery) (T, error) {
	var value T
	body := withoutByteOrderMark(job.Body)
	err := jsonv2.Unmarshal(body, &value, exactJSON)
	if err == nil {
		err = validate(body, &value)
	}
	if err != nil {
		what := Permanent(fmt.Sprintf("cannot decode the body as JSON of %v", reflect.TypeFor[T]()))
		return *new(T), fmt.Errorf("%w: %w", what, err)
	}
	return value, nil
}

var errNull = errors.New("the body is null; decode into a pointer to allow that")

// validate checks a value that was decoded from body.
func validate[T any](body []byte, value *T) error {
	switch reflect.TypeFor[T]().Kind() {
	case reflect.Pointer, reflect.Interface:
		if reflect.ValueOf(value).Elem().IsNil() {
			return nil
		}
	case reflect.Map, reflect.Slice:
	default:
		if string(bytes.TrimSpace(body)) == "null" {
			return errNull
		}
	}
	for _, receiver := range []any{value, *value} {
		if validator, ok := receiver.(interface{ Validate() error }); ok {
			return validator.Validate()
		}
	}
	return nil
}

func (m Message) wire() *bbqv1.Message {
	wire := &bbqv1.Message{
		Body:            m.Body,
		Attributes:      m.Attributes,
		OrderingKey:     m.OrderingKey,
		FairnessKey:     m.FairnessKey,
		Priority:        m.Priority,
		Delay:           duration(m.Delay),
		TimeToLive:      duration(m.TimeToLive),
		DeduplicationId: m.DeduplicationID,
		Id:              m.ID,
		Kind:            m.Kind,
	}
	if m.Replace {
		wire.IfExists = bbqv1.IfExists_IF_EXISTS_REPLACE
	}
	if !m.DeliverAt.IsZero() {
		wire.DeliverAt = timestamppb.New(m.DeliverAt)
	}
	return wire
}

func fromWire(wire *bbqv1.Message) Message {
	return Message{
		Body:            wire.GetBody(),
		Attributes:      wire.GetAttributes(),
		OrderingKey:     wire.GetOrderingKey(),
		FairnessKey:     wire.GetFairnessKey(),
		Priority:        wire.GetPriority(),
		Delay:           wire.GetDelay().AsDuration(),
		TimeToLive:      wire.GetTimeToLive().AsDuration(),
		DeduplicationID: wire.GetDeduplicationId(),
		ID:              wire.GetId(),
		Kind:            wire.GetKind(),
		Replace:         wire.GetIfExists() == bbqv1.IfExists_IF_EXISTS_REPLACE,
		DeliverAt:       fromTimestamp(wire.GetDeliverAt()),
	}
}

// check finds what cannot be encoded, which would fail the other messages of a call too.
func (m Message) check() error {
	if m.invalid != nil {
		return m.invalid
	}
	isValid := utf8.ValidString(m.OrderingKey) && utf8.ValidString(m.FairnessKey) &&
		utf8.ValidString(m.DeduplicationID) && utf8.ValidString(m.ID) && utf8.ValidString(m.Kind)
	for name, value := range m.Attributes {
		isValid = isValid && utf8.ValidString(name) && utf8.ValidString(value)
	}
	if !isValid {
		return errors.New("a message's keys and attributes must be valid UTF-8; put other bytes into its body")
	}
	return nil
}

func toProtos(messages ...Message) ([]*bbqv1.Message, error) {
	protos := make([]*bbqv1.Message, len(messages))
	for i, message := range messages {
		if err := message.check(); err != nil {
			return nil, &Error{Code: connect.CodeInvalidArgument, Message: err.Error(), unprocessed: true,
				stores: true, cause: err}
		}
		protos[i] = message.wire()
	}
	return protos, nil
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
