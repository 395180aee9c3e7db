package bbq

// A kind's argument as the body of a message; see "Wire format" in docs/reference/tasks.md.
//
// Invariant: a call is decoded whole or not at all, so that an old worker never runs a job without a field that
// a newer release has added. Only an unknown field whose value is zero is ignored.

import (
	"bytes"
	"encoding/json"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
)

const (
	callPrefix, callSuffix = `{"args":[`, `]}`
	emptyObject            = "{}"
)

var errNotACall error = Permanent(
	`the body of a kind's job must be empty, or like {"args": [7]} or {"kwargs": {"name": "Ada"}}`)

// encoding/json has no error type for an unknown field.
var unknownFieldError = regexp.MustCompile(`json: (unknown field "(?:[^"\\]|\\.)*")`)

// summarizeMisfit describes an error of decodeCall without the job's values, which the error's own text may quote.
func summarizeMisfit(err error) string {
	if match := unknownFieldError.FindStringSubmatch(err.Error()); match != nil {
		return match[1]
	}
	return "the arguments do not fit; see the worker's log"
}

func takesNoArgument[T any]() bool {
	argType := reflect.TypeFor[T]()
	return argType.Kind() == reflect.Struct && argType.NumField() == 0
}

func encodeCall[T any](arg T) ([]byte, error) {
	if takesNoArgument[T]() {
		return []byte(callPrefix + callSuffix), nil
	}
	// The pointer lets encoding/json find a MarshalJSON method of *T.
	encoded, err := encodeJSON(&arg)
	if err != nil {
		return nil, fmt.Errorf("cannot encode the argument as JSON: %w", err)
	}
	return slices.Concat([]byte(callPrefix), encoded, []byte(callSuffix)), nil
}

// decodeCall returns errNotACall for a malformed body. Any other error means that the call does not fit T.
func decodeCall[T any](body []byte) (T, error) {
	// A body from encodeCall needs only one pass.
	inner, hasPrefix := bytes.CutPrefix(body, []byte(callPrefix))
	inner, hasSuffix := bytes.CutSuffix(inner, []byte(callSuffix))
	if hasPrefix && hasSuffix {
		if arg, err := decodeWhole[T](inner); err == nil {
			return arg, nil
		}
	}
	parsed, ok := parseCall(body)
	if !ok {
		return *new(T), errNotACall
	}
	// A call that fits exactly must not be read in another way that only fits without its zeros.
	if arg, err := bindCall(parsed, decodeWhole[T]); err == nil {
		return arg, nil
	}
	arg, err := bindCall(parsed, decodeIgnoringZeros[T])
	if err == nil || len(parsed.args) == 0 || !parsed.hasOnlyZerosAfterFirst() {
		return arg, err
	}
	if takesNoArgument[T]() && isZero(parsed.args[0]) {
		return arg, nil
	}
	// bindCall has already tried a lone argument, and may have found it ambiguous.
	if len(parsed.args)+len(parsed.kwargs) > 1 {
		if first, firstErr := decodeIgnoringZeros[T](parsed.args[0]); firstErr == nil {
			return first, nil
		}
	}
	return arg, err
}

// bindCall reads the call's only argument as a T, or its named arguments as the fields of a T.
func bindCall[T any](parsed parsedCall, decode func([]byte) (T, error)) (T, error) {
	var arg T
	single, err := parsed.singleArgument()
	if err == nil {
		arg, err = decode(single)
	}
	named := parsed.namedArguments()
	if named == nil {
		return arg, err
	}
	// Python's welcome(7) has the names of its parameters, which may be the fields of T.
	byName, nameErr := decode(named)
	switch {
	case err != nil && nameErr != nil:
		return arg, fmt.Errorf("%w; and with the arguments as fields: %w", err, nameErr)
	case err != nil:
		return byName, nil
	case nameErr == nil && isPlainStruct(reflect.TypeFor[T]()) && single[0] == '{' && string(single) != emptyObject &&
		!reflect.DeepEqual(arg, byName):
		return *new(T), fmt.Errorf("the argument %q fits both the struct and its field of that name", parsed.names[0])
	}
	return arg, nil
}

// decodeWhole decodes exactly one JSON value, and refuses unknown fields.
func decodeWhole[T any](text []byte) (T, error) {
	return decodeArgument[T](text, jsonv2.RejectUnknownMembers(true))
}

// decodeIgnoringZeros is like decodeWhole, but accepts an unknown field whose value is zero.
func decodeIgnoringZeros[T any](text []byte) (T, error) {
	// The first pass only looks for the other unknown fields. A known field keeps its zero in the second.
	if _, err := decodeWhole[T](withoutZeroFields(text)); err != nil {
		return *new(T), err
	}
	return decodeArgument[T](text, jsonv2.RejectUnknownMembers(false))
}

func decodeArgument[T any](text []byte, unknownFields jsonv2.Options) (T, error) {
	var value T
	if err := jsonv2.Unmarshal(text, &value, exactJSON, unknownFields); err != nil {
		return *new(T), err
	}
	if string(bytes.TrimSpace(text)) == "null" && !isNullable(reflect.TypeFor[T]()) {
		return *new(T), errors.New("the argument is null")
	}
	return value, nil
}

func isNullable(target reflect.Type) bool {
	switch target.Kind() {
	case reflect.Pointer, reflect.Interface, reflect.Map, reflect.Slice:
		return true
	}
	return decodesJSON(target)
}

// isPlainStruct reports whether a type accepts only the names of its fields.
func isPlainStruct(target reflect.Type) bool {
	if target.Kind() == reflect.Pointer {
		target = target.Elem()
	}
	return target.Kind() == reflect.Struct && !decodesJSON(target)
}

// parsedCall is a body in the wire format. Its values stay text, so that numbers keep their precision.
type parsedCall struct {
	args   []json.RawMessage
	kwargs map[string]json.RawMessage
	// names are the positional parameters of the caller's Python task.
	names []string
}

func parseCall(body []byte) (parsed parsedCall, ok bool) {
	if len(body) == 0 {
		return parsed, true
	}
	var fields map[string]json.RawMessage
	if jsonv2.Unmarshal(withoutByteOrderMark(body), &fields, exactJSON) != nil || fields == nil {
		return parsed, false
	}
	args, kwargs := fields["args"], fields["kwargs"]
	if args == nil && kwargs == nil {
		return parsed, len(fields) == 0
	}
	if args != nil && json.Unmarshal(args, &parsed.args) != nil {
		return parsed, false
	}
	if kwargs != nil && json.Unmarshal(kwargs, &parsed.kwargs) != nil {
		return parsed, false
	}
	if json.Unmarshal(fields["names"], &parsed.names) != nil {
		parsed.names = nil
	}
	return parsed, true
}

// hasOnlyZerosAfterFirst reports whether every argument but the first positional one is zero. There must be one.
func (c parsedCall) hasOnlyZerosAfterFirst() bool {
	for _, value := range slices.AppendSeq(slices.Clone(c.args[1:]), maps.Values(c.kwargs)) {
		if !isZero(value) {
			return false
		}
	}
	return true
}

// singleArgument returns the call's only argument. Keyword arguments count as one object, and so do no arguments.
func (c parsedCall) singleArgument() ([]byte, error) {
	switch count := len(c.args) + min(len(c.kwargs), 1); {
	case count == 0:
		return []byte(emptyObject), nil
	case count > 1:
		return nil, fmt.Errorf("the call has %d arguments, but a kind takes one", count)
	case len(c.args) == 1:
		return c.args[0], nil
	}
	return json.Marshal(c.kwargs)
}

// namedArguments returns all arguments as one object. It returns nil unless there are positional arguments, and
// each has a name of its own.
func (c parsedCall) namedArguments() []byte {
	if len(c.args) == 0 || len(c.args) > len(c.names) {
		return nil
	}
	fields := map[string]json.RawMessage{}
	maps.Copy(fields, c.kwargs)
	for i, arg := range c.args {
		fields[c.names[i]] = arg
	}
	if len(fields) != len(c.args)+len(c.kwargs) {
		return nil
	}
	// The values have just been parsed, so they are valid.
	object, _ := json.Marshal(fields)
	return object
}
