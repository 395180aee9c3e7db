package bbq

import (
	"encoding/json"
	"math"
	"net/netip"
	"reflect"
	"testing"
	"time"
)

type (
	celsius float64
	// tenths has its own JSON, which the checks of numbers must leave alone.
	tenths float64
)

func (t tenths) MarshalJSON() ([]byte, error) { return []byte("7"), nil }

func (t *tenths) UnmarshalJSON([]byte) error {
	*t = 1 << 60
	return nil
}

func decoded[T any](body string) (T, error) { return DecodeJSON[T](&Delivery{Message: text(body)}) }

func TestJSONOfAnOrdinaryValueIsThatOfTheStandardLibrary(t *testing.T) {
	type order struct {
		Note    string  `json:"note,omitempty"`
		Quoted  float64 `json:",string"`
		Counts  map[int]uint8
		Hosts   map[netip.Addr]celsius
		Own     tenths
		Bytes   []byte
		None    []int
		Pause   time.Duration
		At      *time.Time
		Raw     json.RawMessage
		Number  json.Number
		Untyped any
	}
	value := order{Quoted: 1 << 60, Counts: map[int]uint8{7: 19, 1: 2}, Own: 1 << 60, Bytes: []byte{255}, Pause: 1,
		Hosts: map[netip.Addr]celsius{netip.IPv6Loopback(): 1e18}, At: new(time.Unix(1, 2).UTC()),
		Raw: []byte("1e999"), Number: "1.10", Untyped: map[string]any{"<": []any{0.1, nil, true, "é"}}}
	body := string(JSON(value).Body)
	is(t, "the body", body, string(must(json.Marshal(value))))
	if got := must(decoded[order](body)); !reflect.DeepEqual(got, value) {
		t.Fatal(got)
	}
}

func TestJSONNumbersInAnInterfaceAreFloatsUnlessThatChangesThem(t *testing.T) {
	for number, expected := range map[string]any{
		"7": 7.0, "1.10": 1.1, "0.10000000000000001": 0.1, "1000000000000000000": 1e18,
		"9007199254740993": json.Number("9007199254740993"), "1e999": json.Number("1e999"),
		"3889108265204450000": json.Number("3889108265204450000"),
		"99999999999999.99":   json.Number("99999999999999.99"),
	} {
		is(t, number, must(decoded[map[string]any](`{"n":` + number + `}`))["n"], expected)
		is(t, number, must(decodeCall[map[string]any]([]byte(`{"kwargs":{"n":` + number + `}}`)))["n"], expected)
	}
}

func TestJSONThatWouldBeChangedIsNotRead(t *testing.T) {
	says(t, errorOf(decoded[[]celsius](`[9007199254740993]`)), "9007199254740993", "/0", "wider type")
	says(t, errorOf(decoded[*float32](`16777217`)), "cannot hold")
	says(t, errorOf(decoded[uint8](`256`)), "cannot hold")
	says(t, errorOf(decoded[[1]int](`[1,2]`)), "array")
	says(t, errorOf(decoded[struct{ ID int }](`{"id":1,"ID":2}`)), "duplicate")
	says(t, errorOf(decoded[string](`"\ud800"`)), "surrogate")
	is(t, "minus zero", must(decoded[uint](`-0`)), 0)
	is(t, "a float in all its places", must(decoded[float64](`1152921504606847000`)), 1<<60)
}

func TestJSONThatWouldArriveChangedIsNotSent(t *testing.T) {
	monrovia := time.Unix(0, 0).In(time.FixedZone("", -2670))
	for _, value := range []any{"caf\xe9", map[int]int{7: 19}, monrovia, math.Inf(1)} {
		nested := map[string]any{"value": value}
		says(t, JSON(nested).check(), "cannot encode")
		says(t, NewKind[any]("a").Message(nested).check(), "cannot encode")
		says(t, errorOf(encodeReport(nested, resultBytesMax)), "no JSON form")
	}
	is(t, "a large float", string(JSON([]celsius{1 << 60}).Body), "[1.152921504606847e+18]")
}

func TestAQuotedFloatIsNotRoundedAndAByteOrderMarkIsSkipped(t *testing.T) {
	type quote struct {
		Price float64 `json:"price,string"`
	}
	is(t, "the price", must(decoded[quote](byteOrderMark+`{"price":"0.1"}`)).Price, 0.1)
	says(t, errorOf(decoded[quote](`{"price":"9007199254740993"}`)), "9007199254740993")
}
