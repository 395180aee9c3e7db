// Command draining measures how fast each consumer API drains a queue of 1 KiB messages, with default
// options.
package main

import (
	"context"
	"crypto/rand"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/pprof"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	bbq "bbq.internal/client"
	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const fillBatch = 500

var paths = []struct {
	name     string
	messages int
	drain    func(backlog, context.Context)
}{
	{"work", 5000, backlog.work},
	{"work-ack-and-publish", 5000, backlog.workAndPublish},
	{"subscribe-ack", 1000, backlog.subscribe},
	{"subscribe-ack-later", 10000, backlog.subscribeAndAckLater},
	{"receive-10", 5000, backlog.receive},
}

type backlog struct {
	client         *bbq.Client
	queue, results string
	messages       int
}

func main() {
	profile := flag.String("cpuprofile", "", "write a CPU profile to this file")
	flag.Parse()
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	if *profile != "" {
		check(pprof.StartCPUProfile(must(os.Create(*profile))))
		defer pprof.StopCPUProfile()
	}
	for _, path := range paths {
		if flag.NArg() > 0 && !slices.Contains(flag.Args(), path.name) {
			continue
		}
		backlog := fill(ctx, client, path.messages)
		started, before := time.Now(), cpu()
		path.drain(backlog, ctx)
		rate := float64(path.messages) / time.Since(started).Seconds()
		cost := float64((cpu() - before).Microseconds()) / float64(path.messages)
		fmt.Printf("%-22s %8.0f messages/s %7.1f µs CPU/message\n", path.name, rate, cost)
		backlog.delete(ctx)
	}
	check(client.Close())
}

func fill(ctx context.Context, client *bbq.Client, messages int) backlog {
	queue := "speed-" + rand.Text()
	b := backlog{client, queue, queue + "-results", messages}
	check(client.EnsureQueue(ctx, b.queue))
	check(client.EnsureQueue(ctx, b.results))
	body := make([]byte, 1024)
	must(rand.Read(body))
	for batch := range slices.Chunk(slices.Repeat([]bbq.Message{{Body: body}}, messages), fillBatch) {
		must(client.PublishAll(ctx, queue, batch...))
	}
	return b
}

func (b backlog) delete(ctx context.Context) {
	stats := must(b.client.Admin.GetQueue(ctx, &bbqv1.GetQueueRequest{Name: b.queue})).GetQueue().GetStats()
	if stats.GetReady() > 0 || stats.GetLeased() > 0 {
		log.Fatalf("%s is not empty: %v", b.queue, stats)
	}
	must(b.client.Admin.DeleteQueue(ctx, &bbqv1.DeleteQueueRequest{Name: b.queue}))
	must(b.client.Admin.DeleteQueue(ctx, &bbqv1.DeleteQueueRequest{Name: b.results}))
}

func (b backlog) work(ctx context.Context) {
	b.workWith(ctx, func(context.Context, *bbq.Delivery) error { return nil })
}

func (b backlog) workAndPublish(ctx context.Context) {
	b.workWith(ctx, func(ctx context.Context, job *bbq.Delivery) error {
		return job.AckAndPublish(ctx, b.results, bbq.Message{Body: job.Body})
	})
}

func (b backlog) workWith(ctx context.Context, handler bbq.Handler) {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var started atomic.Int64
	check(b.client.Work(ctx, b.queue, func(ctx context.Context, job *bbq.Delivery) error {
		if started.Add(1) == int64(b.messages) {
			stop()
		}
		return handler(ctx, job)
	}))
}

func (b backlog) subscribe(ctx context.Context) {
	jobs := b.client.Subscribe(ctx, b.queue)
	defer jobs.Close()
	for range b.messages {
		check(must(jobs.Next(ctx)).Ack(ctx))
	}
}

func (b backlog) subscribeAndAckLater(ctx context.Context) {
	jobs := b.client.Subscribe(ctx, b.queue)
	defer jobs.Close()
	for range b.messages {
		must(jobs.Next(ctx)).AckLater(ctx)
	}
}

func (b backlog) receive(ctx context.Context) {
	for left := b.messages; left > 0; {
		var receipts []string
		for _, job := range must(b.client.Receive(ctx, b.queue, 10, time.Second)) {
			receipts = append(receipts, job.Receipt)
		}
		must(b.client.Ack(ctx, b.queue, receipts))
		left -= len(receipts)
	}
}

func cpu() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
