package main

import (
	"context"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func auto(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	var answer struct{ Profile string }
	ask("port", &answer)
	profile := get(bbq.LoadProfile(answer.Profile))
	profile.Transport = "auto"
	ctx, cancel := context.WithTimeout(w.ctx, 2*atOnce)
	defer cancel()
	_, err := profile.Connect(ctx)
	refused("connecting to nobody", err, connect.CodeUnavailable, "")
	ask("open-port", nil)
	// Retry, for a busy machine. A client that waits for UDP to time out is slow on every try.
	for end := time.Now().Add(bound); ; {
		transportUsed, took := w.transportUsed(profile)
		same("where UDP is blocked", transportUsed, "h2")
		if took < atOnce {
			break
		}
		same("whether HTTP/2 may still connect at once", time.Now().Before(end), true)
	}
	own := w.profile
	own.Transport = "auto"
	// On a busy machine the HTTP/3 handshake may take more than its second.
	for end := time.Now().Add(bound); ; {
		if transportUsed, _ := w.transportUsed(&own); transportUsed == "h3" {
			break
		}
		same("whether HTTP/3 may still connect", time.Now().Before(end), true)
	}
}

func nodeLost(w *fixture) {
	var answer struct{ Profile string }
	ask("cluster", &answer)
	profile := get(bbq.LoadProfile(answer.Profile))
	profile.Transport = w.profile.Transport
	client := get(w.connect(profile))
	must(client.EnsureQueue(w.ctx, w.queue))
	subscription := client.Subscribe(w.ctx, w.queue, longLease)
	for _, body := range []string{"before", "after"} {
		get(client.Publish(w.ctx, w.queue, bbq.Message{Body: []byte(body)}))
		delivery := w.next(subscription)
		same("the message", string(delivery.Body), body)
		must(delivery.Ack(w.ctx))
		if body == "before" {
			ask("end-node", nil)
		}
	}
	must(client.Close())
}

func (w *fixture) connect(profile *bbq.Profile) (*bbq.Client, error) {
	ctx, cancel := context.WithTimeout(w.ctx, bound)
	defer cancel()
	return profile.Connect(ctx)
}

// transportUsed publishes and consumes a message on a new connection, and returns its transport and the time
// it took to connect.
func (w *fixture) transportUsed(profile *bbq.Profile) (string, time.Duration) {
	since := time.Now()
	client := get(w.connect(profile))
	took := time.Since(since)
	get(client.Publish(w.ctx, w.queue, bbq.Message{Body: []byte("x")}))
	subscription := client.Subscribe(w.ctx, w.queue, longLease)
	delivery := w.next(subscription)
	listed := get(client.Admin.ListLeases(w.ctx, &bbqv1.ListLeasesRequest{Queue: w.queue}))
	same("how many are leased", len(listed.GetLeases()), 1)
	must(delivery.Ack(w.ctx))
	must(client.Close())
	return listed.GetLeases()[0].GetTransport(), took
}
