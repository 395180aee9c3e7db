package bbq

import (
	"context"
	"errors"
	"net/http"
	"testing"

	"connectrpc.com/connect"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestAResetIsALostConnectionButAnInternalStatusFailsAPublish(t *testing.T) {
	server := newServer()
	server.onPublish = func(context.Context, []*bbqv1.Message) error {
		if len(server.calls) == 1 {
			panic(http.ErrAbortHandler)
		}
		return connect.NewError(connect.CodeInternal, errors.New("a mistake"))
	}
	client := server.serve(t)

	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	next(t, subscription)
	server.outgoing <- streamReset
	until(t, "it is open again", func() bool { return len(server.subscriptions()) == 2 })
	same(t, "kept", server.subscriptions()[1].GetReceipts(), []string{"a"})

	_, err := client.Publish(t.Context(), "q", Message{})
	if own, ok := errors.AsType[*Error](err); !ok || own.Code != connect.CodeInternal || own.Unprocessed() {
		t.Fatal(err)
	}
	if len(server.calls) != 2 || server.calls[1].GetRequestSequence() != 1 {
		t.Fatal(server.calls)
	}
}
