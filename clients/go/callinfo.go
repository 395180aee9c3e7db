package bbq

// connect lets a context carry request headers, such as other credentials, but has no function to ask whether
// it does. A publish with such a context must not share a call.

import (
	"context"
	"errors"
	"sync"

	"connectrpc.com/connect"

	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

// hasCallInfo reports whether ctx is from [connect.NewClientContext], and so may have headers of its own.
func hasCallInfo(ctx context.Context) bool { return ctx.Value(callInfoKey()) != nil }

// callInfoKey returns connect's private context key, by watching a call that is never sent look it up.
var callInfoKey = sync.OnceValue(func() any {
	refuse := connect.UnaryInterceptorFunc(func(connect.UnaryFunc) connect.UnaryFunc {
		return func(context.Context, connect.AnyRequest) (connect.AnyResponse, error) {
			return nil, errors.ErrUnsupported
		}
	})
	spy := new(keySpy)
	spy.Context, _ = connect.NewClientContext(context.Background())
	client := bbqv1connect.NewQueueServiceClient(nil, "http://localhost", connect.WithInterceptors(refuse))
	_, _ = client.Publish(spy, nil)
	return spy.key
})

// keySpy is a context that records the first key for which it has a value.
type keySpy struct {
	context.Context
	key any
}

func (s *keySpy) Value(key any) any {
	value := s.Context.Value(key)
	if value != nil && s.key == nil {
		s.key = key
	}
	return value
}
