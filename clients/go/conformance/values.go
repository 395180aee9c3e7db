package main

// The answers to the requests of clients/conformance/values.md.

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/big"
	"os"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"

	bbq "bbq.internal/client"
)

func serveValues() {
	types := map[string]func(verb, way string, words []string) string{
		"any": answer[any], "int": answer[int64], "float": answer[float64], "float32": answer[float32],
		"time": answer[time.Time],
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Split(lines.Text(), " ")
		if words[1] == "text" {
			// A body is bytes, which a string holds unchanged.
			fmt.Println("absent")
			continue
		}
		fmt.Println(types[words[2]](words[0], words[1], words[3:]))
	}
}

func answer[T any](verb, way string, words []string) string {
	kind := bbq.NewKind[T]("values")
	if verb == "send" {
		value := buildValue(&words).(T)
		message := bbq.JSON(value)
		if way == "argument" {
			message = kind.Message(value)
		}
		// A message that cannot be published has no body.
		if message.Body == nil {
			return "refused"
		}
		return "ok " + hex.EncodeToString(message.Body)
	}
	message := bbq.Message{Kind: kind.Name(), Body: get(hex.DecodeString(words[0]))}
	value, err := kind.Decode(message)
	if way == "body" {
		value, err = bbq.DecodeJSON[T](&bbq.Delivery{Message: message})
	}
	if err != nil {
		return "refused"
	}
	return "ok " + describeValue(value)
}

// buildValue removes one value from the start of words.
func buildValue(words *[]string) any {
	tag, rest, _ := strings.Cut((*words)[0], ":")
	*words = (*words)[1:]
	switch tag {
	case "null":
		return nil
	case "bool":
		return rest == "true"
	case "int":
		integer, _ := new(big.Int).SetString(rest, 10)
		if integer.IsInt64() {
			return integer.Int64()
		}
		return integer
	case "float":
		return get(strconv.ParseFloat(rest, 64))
	case "decimal":
		return json.Number(rest)
	case "text":
		return buildText(rest)
	case "time":
		return get(time.Parse(timeLayout(rest), rest))
	case "list":
		items := make([]any, get(strconv.Atoi(rest)))
		for i := range items {
			items[i] = buildValue(words)
		}
		return items
	}
	byName, byNumber := map[string]any{}, map[int64]any{}
	for range get(strconv.Atoi(rest)) {
		switch key := buildValue(words).(type) {
		case string:
			byName[key] = buildValue(words)
		case int64:
			byNumber[key] = buildValue(words)
		}
	}
	if len(byNumber) > 0 {
		return byNumber
	}
	return byName
}

func buildText(points string) string {
	var text []byte
	for digits := range strings.FieldsFuncSeq(points, func(r rune) bool { return r == ',' }) {
		point := rune(get(strconv.Atoi(digits)))
		if utf16.IsSurrogate(point) {
			text = append(text, 0xed, 0x80|byte(point>>6)&0x3f, 0x80|byte(point)&0x3f)
		} else {
			text = append(text, string(point)...)
		}
	}
	return string(text)
}

const timeWithOffsetSeconds = "2006-01-02T15:04:05.999999999-07:00:00"

func timeLayout(text string) string {
	if strings.Count(text, ":") == 4 {
		return timeWithOffsetSeconds
	}
	return time.RFC3339
}

func describeValue(value any) string {
	switch value := value.(type) {
	case nil:
		return "null:"
	case bool:
		return fmt.Sprint("bool:", value)
	case int64:
		return fmt.Sprint("int:", value)
	case float32:
		return describeValue(float64(value))
	case float64:
		return fmt.Sprint("float:", value)
	case json.Number:
		return "decimal:" + value.String()
	case string:
		var points []string
		for _, point := range value {
			points = append(points, fmt.Sprint(point))
		}
		return "text:" + strings.Join(points, ",")
	case time.Time:
		return "time:" + value.Format(timeWithOffsetSeconds)
	case []any:
		words := fmt.Sprint("list:", len(value))
		for _, item := range value {
			words += " " + describeValue(item)
		}
		return words
	}
	members := value.(map[string]any)
	words := fmt.Sprint("map:", len(members))
	for key, member := range members {
		words += " " + describeValue(key) + " " + describeValue(member)
	}
	return words
}
