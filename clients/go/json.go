package bbq

// JSON for bodies, arguments, results and progress; see "Values" in docs/reference/tasks.md.
//
// Invariant: it is the JSON of encoding/json, except where that would change a value silently.

import (
	"bytes"
	"encoding"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
)

const (
	// Below this, a float64 holds every integer.
	exactIntegersMax = 1 << 53
	// A float32 holds every number that is written with so few characters and no exponent.
	shortNumberMax = 6
)

var exactJSON = jsonv2.JoinOptions(
	json.DefaultOptionsV1(),
	jsontext.AllowInvalidUTF8(false),
	jsontext.AllowDuplicateNames(false),
	json.UnmarshalArrayFromAnyLength(false),
	jsonv2.WithMarshalers(jsonv2.MarshalToFunc(writeExactly)),
	jsonv2.WithUnmarshalers(jsonv2.UnmarshalFromFunc(readExactly)),
)

// encodeJSON returns no bytes with an error.
func encodeJSON(value any) ([]byte, error) {
	encoded, err := jsonv2.Marshal(value, exactJSON)
	if err != nil {
		return nil, err
	}
	return encoded, nil
}

// withoutByteOrderMark is for a body that was published from a file.
func withoutByteOrderMark(body []byte) []byte { return bytes.TrimPrefix(body, []byte(byteOrderMark)) }

// writeExactly gets a pointer to every value. errors.ErrUnsupported leaves the value to encoding/json.
func writeExactly(encoder *jsontext.Encoder, pointer any) error {
	switch pointer := pointer.(type) {
	case *time.Time:
		if _, offset := pointer.Zone(); offset%60 != 0 {
			return fmt.Errorf("RFC 3339 has no seconds in the offset of %v; send it in UTC", pointer)
		}
	case *any:
		if held := reflect.TypeOf(*pointer); held != nil && hasNumberKeys(held) {
			return fmt.Errorf("the keys of a %v in an interface would arrive as strings; "+
				"use strings, or a field of that type", held)
		}
	default:
		value := reflect.ValueOf(pointer).Elem()
		if value.CanFloat() && math.Abs(value.Float()) >= exactIntegersMax && !hasOwnEncoder(value.Type()) {
			return writeFloat(encoder, value.Float(), value.Type().Bits())
		}
	}
	return errors.ErrUnsupported
}

// writeFloat gives an exponent to a float such as 1<<60, whose usual form 1152921504606847000 is another integer.
func writeFloat(encoder *jsontext.Encoder, number float64, bits int) error {
	isQuoted, _ := jsonv2.GetOption(encoder.Options(), jsonv2.StringifyNumbers)
	container, length := encoder.StackIndex(encoder.StackDepth())
	isKey := container == '{' && length%2 == 0
	if isQuoted || isKey || math.IsInf(number, 0) || holdsInteger(number, strconv.FormatFloat(number, 'f', -1, bits)) {
		return errors.ErrUnsupported
	}
	return encoder.WriteValue(strconv.AppendFloat(nil, number, 'e', -1, bits))
}

func hasNumberKeys(held reflect.Type) bool {
	if held.Kind() != reflect.Map || hasOwnEncoder(held) {
		return false
	}
	return held.Key().Kind() != reflect.String && !hasOwnEncoder(held.Key())
}

// readExactly gets a pointer to every value. errors.ErrUnsupported leaves the value to encoding/json.
func readExactly(decoder *jsontext.Decoder, pointer any) error {
	target := reflect.ValueOf(pointer).Elem()
	number := jsontext.Kind('0')
	// A field with the option `string` has its number in quotes.
	if target.CanFloat() {
		if isQuoted, _ := jsonv2.GetOption(decoder.Options(), jsonv2.StringifyNumbers); isQuoted {
			number = '"'
		}
	}
	if decoder.PeekKind() != number {
		return errors.ErrUnsupported
	}
	isUntyped := target.Kind() == reflect.Interface && target.NumMethod() == 0
	if !(isUntyped || target.CanFloat() || target.CanUint()) || hasOwnDecoder(target.Type()) {
		return errors.ErrUnsupported
	}
	token, err := decoder.ReadToken()
	if err != nil {
		return err
	}
	text := token.String()
	if isUntyped {
		target.Set(reflect.ValueOf(untypedNumber(text)))
		return nil
	}
	if !setNumber(target, text) {
		return &json.UnmarshalTypeError{Value: "number " + text, Type: target.Type(), Offset: decoder.InputOffset(),
			Err: fmt.Errorf("it cannot hold the number at %q; declare a wider type, or json.Number",
				decoder.StackPointer())}
	}
	return nil
}

// setNumber sets a float or an unsigned integer, and reports whether that holds the number.
func setNumber(target reflect.Value, text string) bool {
	if target.CanFloat() {
		number, isHeld := parseFloat(text, target.Type().Bits())
		target.SetFloat(number)
		return isHeld
	}
	// JavaScript's arithmetic on integers can yield -0.
	number, err := strconv.ParseUint(text, 10, target.Type().Bits())
	target.SetUint(number)
	return err == nil || text == "-0"
}

// untypedNumber returns a float64 or, if that would change the number, a json.Number.
func untypedNumber(text string) any {
	number, isHeld := parseFloat(text, 64)
	if !isHeld || isInteger(text) && math.Abs(number) >= exactIntegersMax && !holdsInteger(number, text) {
		return json.Number(text)
	}
	return number
}

// parseFloat also reports whether text is a way to write the float: in its shortest form, or rounded to as many
// digits.
func parseFloat(text string, bits int) (number float64, isHeld bool) {
	number, err := strconv.ParseFloat(text, bits)
	if err != nil || len(text) <= shortNumberMax && !strings.ContainsAny(text, "eE") {
		return number, err == nil
	}
	digits := significantDigits(text)
	if digits == significantDigits(strconv.FormatFloat(number, 'e', -1, bits)) {
		return number, true
	}
	if isInteger(text) {
		return number, text == strconv.FormatFloat(number, 'f', 0, bits)
	}
	return number, digits == significantDigits(strconv.FormatFloat(number, 'e', len(digits)-1, bits))
}

// holdsInteger reports whether number is exactly the integer text, and also prints as it.
func holdsInteger(number float64, text string) bool {
	return text == strconv.FormatFloat(number, 'f', 0, 64) && text == strconv.FormatFloat(number, 'f', -1, 64)
}

func significantDigits(text string) string {
	if exponent := strings.IndexAny(text, "eE"); exponent >= 0 {
		text = text[:exponent]
	}
	return strings.Trim(strings.Replace(text, ".", "", 1), "-0")
}

func isInteger(text string) bool { return !strings.ContainsAny(text, ".eE") }

func hasOwnEncoder(source reflect.Type) bool {
	return implements[json.Marshaler](source) || implements[jsonv2.MarshalerTo](source) ||
		implements[encoding.TextMarshaler](source) || implements[encoding.TextAppender](source)
}

func hasOwnDecoder(target reflect.Type) bool {
	return decodesJSON(target) || implements[encoding.TextUnmarshaler](target)
}

func decodesJSON(target reflect.Type) bool {
	return implements[json.Unmarshaler](target) || implements[jsonv2.UnmarshalerFrom](target)
}

func implements[Interface any](target reflect.Type) bool {
	return reflect.PointerTo(target).Implements(reflect.TypeFor[Interface]())
}
