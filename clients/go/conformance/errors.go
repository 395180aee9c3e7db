package main

import (
	"context"
	"strconv"
	"strings"
	"time"

	"connectrpc.com/connect/v2"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func refusals(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue, bbq.MaxMessages(1)))
	publish := func(queue string, message bbq.Message) error {
		_, err := w.client.Publish(w.ctx, queue, message)
		return err
	}
	create := func(queue string) error {
		_, err := w.client.Admin.CreateQueue(w.ctx, &bbqv1.CreateQueueRequest{Name: queue})
		return err
	}
	none := w.queue + "-none"
	refused("publish to none", publish(none, bbq.Message{}), connect.CodeNotFound, "QUEUE_NOT_FOUND")
	_, err := w.client.Subscribe(w.ctx, none).Next(w.ctx)
	refused("subscribe to none", err, connect.CodeNotFound, "QUEUE_NOT_FOUND")
	refused("other settings", create(w.queue), connect.CodeAlreadyExists, "QUEUE_EXISTS")
	refused("a bad name", create("bad name"), connect.CodeInvalidArgument, "INVALID_FIELD")
	must(w.client.EnsureQueue(w.ctx, w.queue+"-fifo", bbq.FIFO))
	urgent := publish(w.queue+"-fifo", bbq.Message{Priority: 5})
	refused("a priority", urgent, connect.CodeFailedPrecondition, "PRIORITY_NOT_SUPPORTED")
	twice := publish(w.queue, bbq.Message{DeduplicationID: "x"})
	refused("a deduplication id", twice, connect.CodeFailedPrecondition, "DEDUPLICATION_DISABLED")
	_, err = w.client.PublishAll(w.ctx, w.queue, make([]bbq.Message, 2)...)
	refused("two messages", err, connect.CodeResourceExhausted, "QUEUE_FULL")

	created := get(w.client.Admin.CreateToken(w.ctx, &bbqv1.CreateTokenRequest{
		Name:   w.queue,
		Grants: []*bbqv1.Grant{{Permission: bbqv1.Permission_PERMISSION_CONSUME, QueuePattern: w.queue}},
	}))
	for _, with := range []struct {
		token, reason string
		code          connect.Code
	}{
		{"wrong", "BAD_TOKEN", connect.CodeUnauthenticated},
		{"", "NO_TOKEN", connect.CodeUnauthenticated},
		{created.GetSecret(), "PERMISSION_MISSING", connect.CodePermissionDenied},
	} {
		profile := w.profile
		profile.Token = with.token
		client := get(profile.Connect(w.ctx))
		_, err := client.Publish(w.ctx, w.queue, bbq.Message{})
		refused("the token for "+with.reason, err, with.code, with.reason)
		must(client.Close())
	}
}

func table(w *fixture) {
	var answer struct {
		Profile string
		Cases   []struct {
			Queue, Code, Reason string
			RetryMs             *int64 `json:"retry_ms"`
		}
	}
	ask("errors", &answer)
	profile := get(bbq.LoadProfile(answer.Profile))
	profile.Transport = w.profile.Transport
	client := get(profile.Connect(w.ctx))
	same("whether there are cases", len(answer.Cases) >= 12, true)
	for _, given := range answer.Cases {
		ctx, cancel := context.WithTimeout(w.ctx, 20*time.Second)
		_, err := client.Publish(ctx, given.Queue, bbq.Message{})
		cancel()
		var code connect.Code
		must(code.UnmarshalText([]byte(strings.ToLower(given.Code))))
		own := refused(given.Queue, err, code, given.Reason)
		var retry time.Duration
		if given.RetryMs != nil {
			retry = time.Duration(*given.RetryMs) * time.Millisecond
		}
		same(given.Queue, own.RetryAfter, retry)
	}
	must(client.Close())
}

func deadline(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	w.publish("before")
	ask("pause", nil)
	ctx, cancel := context.WithTimeout(w.ctx, time.Second)
	defer cancel()
	since := time.Now()
	_, err := w.client.Publish(ctx, w.queue, bbq.Message{Body: []byte("never confirmed")})
	took := time.Since(since)
	ask("resume", nil)
	refused("publish", err, connect.CodeDeadlineExceeded, "")
	same("whether it took about the deadline", took >= 900*time.Millisecond && took <= 25*time.Second, true)
	w.until("there", func(*bbqv1.QueueStats) bool { return true })
}

func outage(w *fixture) {
	must(w.client.EnsureQueue(w.ctx, w.queue))
	ask("stop", nil)
	type outcome struct {
		body string
		took time.Duration
		err  error
	}
	outcomes := make(chan outcome, 21)
	publish := func(body string, deadline time.Duration) {
		ctx, cancel := context.WithTimeout(w.ctx, deadline)
		defer cancel()
		since := time.Now()
		_, err := w.client.Publish(ctx, w.queue, bbq.Message{Body: []byte(body)})
		outcomes <- outcome{body, time.Since(since), err}
	}
	for number := range 20 {
		go publish(strconv.Itoa(number), 5*time.Second)
		time.Sleep(100 * time.Millisecond)
	}
	go publish("last", bound)
	missing, failed := map[string]bool{}, 0
	for range 21 {
		outcome := <-outcomes
		if outcome.err == nil {
			missing[outcome.body] = true
			continue
		}
		same("whether "+outcome.body+" failed too early", outcome.took < 4500*time.Millisecond, false)
		if failed++; failed == 5 {
			ask("start", nil)
		}
	}
	same("whether the last one was confirmed", missing["last"], true)
	there := map[string]bool{}
	for _, delivery := range get(w.client.Receive(w.ctx, w.queue, 100, 0)) {
		body := string(delivery.Body)
		same("whether "+body+" is there twice", there[body], false)
		there[body] = true
		delete(missing, body)
	}
	same("how many are missing", len(missing), 0)
}
