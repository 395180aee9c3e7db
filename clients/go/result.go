package bbq

// What a consumer tells about a message with an ID: its result and its progress.
//
// Invariant: a result never fails its message. One that cannot be kept is logged and dropped.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"unicode/utf8"

	"connectrpc.com/connect/v2"
)

// These are the server's limits.
const (
	resultBytesMax   = 16 << 10
	progressBytesMax = 1 << 10
)

var (
	errResultTooLarge = errors.New("it exceeds 16 KiB; store it elsewhere, and set its address as the result")
	errResultTooLate  = errors.New("call SetResult before you settle the message")
)

// SetResult sets the result that the ack carries, for [Client.GetMessage]. A []byte or a string is sent as it
// is, nil means no result, and any other value is encoded by [encoding/json]. It does nothing for a message
// without an ID.
//
// A result that has no JSON form, exceeds 16 KiB or comes after the ack is logged and dropped, and the ack still
// counts. So call it before [Delivery.AckAndPublish].
func (d *Delivery) SetResult(value any) {
	if d.ID != "" && d.isLeased() && d.Settled() && value != nil {
		log(context.Background(), slog.LevelWarn, "bbq: a result is dropped", d, errResultTooLate)
	}
	if !d.takesReports() {
		return
	}
	result, err := encodeReport(value, resultBytesMax)
	if len(result) > resultBytesMax {
		// It is still sent, so that the outcome says that it was dropped.
		err = errResultTooLarge
	}
	if err != nil {
		log(context.Background(), slog.LevelWarn, "bbq: a result is dropped", d, err)
	}
	d.mutex.Lock()
	defer d.mutex.Unlock()
	d.result = result
}

// ReportProgress reports progress for [Client.GetMessage], encoded as in [Delivery.SetResult], without waiting
// for the server. A worker or subscription sends the latest one within 100 ms; for a delivery from
// [Client.Receive], the next [Delivery.Extend] does. It is ignored for a message without an ID.
//
// It is cut to 1 KiB. It fails with InvalidArgument if the value has no JSON form.
func (d *Delivery) ReportProgress(value any) error {
	progress, err := encodeReport(value, progressBytesMax)
	if err != nil {
		return &Error{Code: connect.CodeInvalidArgument, Message: "cannot report the progress: " + err.Error(),
			unprocessed: true, cause: err}
	}
	if !d.takesReports() {
		return nil
	}
	d.mutex.Lock()
	d.progress = cutProgress(progress)
	d.mutex.Unlock()
	if d.session != nil {
		d.session.reportProgress(d)
	}
	return nil
}

// cutProgress cuts between two UTF-8 characters.
func cutProgress(progress []byte) []byte {
	end := min(len(progress), progressBytesMax)
	for end < len(progress) && end > progressBytesMax-(utf8.UTFMax-1) && !utf8.RuneStart(progress[end]) {
		end--
	}
	return progress[:end]
}

func (d *Delivery) takesReports() bool { return d.ID != "" && d.isLeased() && !d.Settled() }

// reports returns the latest result and progress. Either may be nil.
func (d *Delivery) reports() (result, progress []byte) {
	d.mutex.Lock()
	defer d.mutex.Unlock()
	return d.result, d.progress
}

// byReceipt returns the map of a request with one report, or nil without a report.
func byReceipt(receipt string, report []byte) map[string][]byte {
	if report == nil {
		return nil
	}
	return map[string][]byte{receipt: report}
}

// encodeReport returns a copy of at most bytesMax+1 bytes, which is enough to tell that it is too large.
func encodeReport(value any, bytesMax int) ([]byte, error) {
	var encoded []byte
	switch value := value.(type) {
	case nil:
	case []byte:
		encoded = value
	case string:
		encoded = []byte(value)
	default:
		// A MarshalJSON method may panic.
		err := guard(func() (err error) {
			encoded, err = encodeJSON(value)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("it has no JSON form: %w", err)
		}
	}
	return bytes.Clone(encoded[:min(len(encoded), bytesMax+1)]), nil
}
