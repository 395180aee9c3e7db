package main

import (
	"context"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

// bbqSystem is BBQ's Go client with its default settings.
type bbqSystem struct {
	client  *bbq.Client
	created map[string]bool
}

func connectBBQ(path, transport string) system {
	profile := must(bbq.LoadProfile(path))
	profile.Transport = transport
	return &bbqSystem{client: must(profile.Connect(ctx)), created: map[string]bool{}}
}

func (s *bbqSystem) open(queue string) {
	if !s.created[queue] {
		check(s.client.EnsureQueue(ctx, queue))
		s.created[queue] = true
	}
}

func (s *bbqSystem) publish(queue string, body []byte) {
	must(s.client.Publish(ctx, queue, bbq.Message{Body: body}))
}

func (s *bbqSystem) fill(queue string, bodies [][]byte) {
	messages := make([]bbq.Message, len(bodies))
	for index, body := range bodies {
		messages[index].Body = body
	}
	must(s.client.PublishAll(ctx, queue, messages...))
}

func (s *bbqSystem) count(queue string) int {
	stats := must(s.client.Admin.GetQueue(ctx, &bbqv1.GetQueueRequest{Name: queue})).GetQueue().GetStats()
	return int(stats.GetReady() + stats.GetScheduled() + stats.GetRetrying() + stats.GetLeased())
}

func (s *bbqSystem) work(queue string, concurrency int, handle func([]byte)) {
	var options []bbq.WorkOption
	if concurrency != 0 {
		options = append(options, bbq.Concurrency(concurrency))
	}
	handler := func(_ context.Context, job *bbq.Delivery) error {
		handle(job.Body)
		return nil
	}
	go func() { check(s.client.Work(ctx, queue, handler, options...)) }()
}
