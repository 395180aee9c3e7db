package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"strings"
	"sync"
	"time"

	bbq "bbq.internal/client"
)

var (
	mutex  sync.Mutex
	ledger = map[string][]string{}
)

func apply(ctx context.Context, job *bbq.Delivery) error {
	step := string(job.Body)
	if step == "deposit" && job.Attempt == 1 {
		return errors.New("the database is busy")
	}
	mutex.Lock()
	defer mutex.Unlock()
	ledger[job.OrderingKey] = append(ledger[job.OrderingKey], fmt.Sprintf("%s (attempt %d)", step, job.Attempt))
	return nil
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	defer client.Close()
	if err := client.EnsureQueue(ctx, "accounts", bbq.ByKey, bbq.ProcessingTimeout(10*time.Minute)); err != nil {
		log.Fatal(err)
	}
	// In production, the worker is a process of its own that calls Work directly.
	go client.Work(ctx, "accounts", apply)

	accounts := []string{"ada", "grace"}
	for _, step := range []string{"open", "deposit", "withdraw"} {
		for _, account := range accounts {
			message := bbq.Message{Body: []byte(step), OrderingKey: account, ID: account + "-" + step}
			must(client.Publish(ctx, "accounts", message))
		}
	}

	for _, account := range accounts {
		must(client.WaitForMessage(ctx, "accounts", account+"-withdraw"))
		mutex.Lock()
		fmt.Printf("%s: %s\n", account, strings.Join(ledger[account], ", "))
		mutex.Unlock()
	}
}

// must stands in for your error handling.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
