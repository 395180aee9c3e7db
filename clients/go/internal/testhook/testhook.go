// Package testhook gives bbqtest access to the client's delivery and worker code, without making that public.
// Package bbq sets these functions. They cannot name its types, because it imports this package.
package testhook

import (
	"context"

	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
)

var (
	// Attach makes a *bbq.Delivery settle through queues. It fails if the message could not be published.
	Attach func(job any, queues bbqv1connect.QueueServiceClient) error
	// Flush waits until an attached *bbq.Delivery has no settlement in flight.
	Flush func(job any)
	// RequestCancel tells a *bbq.Delivery of a CancelMessage.
	RequestCancel func(job any)
	// Progress returns the latest progress of a *bbq.Delivery, or nil.
	Progress func(job any) []byte
	// Process runs a bbq.Handler with a []bbq.Middleware on an attached *bbq.Delivery, as a worker does.
	Process func(ctx context.Context, job, handler, middleware any) error
)
