// A worker on generated code alone, which runs one job at a time, over HTTP/3.
// Here it imports the Go client's generated code. docs/guides/other-languages.md shows how to generate your own.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	bbq "bbq.internal/client/gen/bbq/v1"
	"bbq.internal/client/gen/bbq/v1/bbqv1connect"
	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/quic-go/quic-go/http3"
)

func withRetries(ctx context.Context, call func(context.Context) error) error {
	for try := 1; ; try++ {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		err := call(ctx)
		cancel()
		if err == nil || try == 15 {
			return err
		}
		time.Sleep(time.Second)
	}
}

func work(stop context.Context, queues bbqv1connect.QueueServiceClient) error {
	ctx, call := connect.NewClientContext(context.Background())
	call.RequestHeader().Set("Authorization", "Bearer "+os.Getenv("TOKEN"))
	streamCtx, cancel := context.WithCancel(ctx)
	defer cancel() // An open stream would keep its message.
	var idleSince atomic.Pointer[time.Time]
	idleSince.Store(new(time.Now()))
	// An idle worker has no Ack to leave with. It waits a second, as a job may be on its way.
	unregister := context.AfterFunc(stop, func() {
		for streamCtx.Err() == nil {
			time.Sleep(time.Second)
			if since := idleSince.Load(); since != nil && time.Since(*since) > time.Second {
				cancel()
			}
		}
	})
	defer unregister()
	stream, err := queues.Subscribe(streamCtx, &bbq.SubscribeRequest{Queue: "jobs"})
	if err != nil {
		return err
	}
	for {
		response, err := stream.Receive()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		for _, delivery := range response.Deliveries {
			idleSince.Store(nil)
			_, failure := os.Stdout.Write(delivery.Message.Body) // your job
			err := withRetries(ctx, func(ctx context.Context) (err error) {
				receipts, leave := []string{delivery.Receipt}, stop.Err() != nil
				if failure != nil {
					_, err = queues.Nack(ctx, &bbq.NackRequest{Queue: "jobs", Receipts: receipts, Leave: leave, Reason: strconv.Quote(failure.Error())})
				} else {
					_, err = queues.Ack(ctx, &bbq.AckRequest{Queue: "jobs", Receipts: receipts, Leave: leave})
				}
				return err
			})
			if err != nil {
				return err
			}
			idleSince.Store(new(time.Now()))
		}
	}
}

func main() {
	ca, err := os.ReadFile("bbq-data/ca.pem")
	if err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	stop, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	for stop.Err() == nil {
		transport := &http3.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, Dial: dialAny}
		client := &http.Client{Transport: transport}
		// A response may exceed connect's default limit of 4 MiB.
		grpc := connecthttp.NewTransport(client, "https://localhost:6789", connecthttp.WithGRPC(), connecthttp.WithReadMaxBytes(0))
		err := work(stop, bbqv1connect.NewQueueServiceClient(connect.NewClient(grpc)))
		transport.Close()
		if err != nil {
			log.Print(err)
			time.Sleep(time.Second)
		}
	}
}
