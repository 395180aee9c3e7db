package bbq

// The JSON values that a worker ignores in a field that it does not know; see "Jobs of another version" in
// docs/reference/tasks.md.

import (
	"bytes"
	"encoding/json"
)

// zeroTime is the JSON text of the zero time.Time.
const zeroTime = "0001-01-01T00:00:00Z"

func isZero(text []byte) bool {
	value, err := parseUntyped(text)
	return err == nil && deleteZeroFields(value)
}

// withoutZeroFields returns JSON without the zero fields of its objects, at any depth. It leaves invalid JSON for
// the caller's decoder to report.
func withoutZeroFields(text []byte) []byte {
	value, err := parseUntyped(text)
	if err != nil {
		return text
	}
	deleteZeroFields(value)
	// The value has just been parsed, so it is valid.
	stripped, _ := json.Marshal(value)
	return stripped
}

func parseUntyped(text []byte) (value any, err error) {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.UseNumber()
	err = decoder.Decode(&value)
	return value, err
}

// deleteZeroFields changes the objects in value, and reports whether value itself is zero.
func deleteZeroFields(value any) bool {
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			if deleteZeroFields(field) {
				delete(value, name)
			}
		}
		return len(value) == 0
	case []any:
		for _, item := range value {
			deleteZeroFields(item)
		}
		return len(value) == 0
	case json.Number:
		return significantDigits(value.String()) == ""
	}
	return value == nil || value == false || value == "" || value == zeroTime
}
