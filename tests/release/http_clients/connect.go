// Publishes two messages with a default connect-go client. It takes one with Receive and one with Subscribe, and prints
// and acks each. SSL_CERT_FILE names the CA.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	bbq "example.com/worker/gen/bbq/v1"
	"example.com/worker/gen/bbq/v1/bbqv1connect"
	"google.golang.org/protobuf/types/known/durationpb"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func authorized() context.Context {
	ctx, call := connect.NewClientContext(context.Background())
	call.RequestHeader().Set("Authorization", "Bearer "+os.Getenv("TOKEN"))
	return ctx
}

func main() {
	queues := bbqv1connect.NewQueueServiceClient(connect.NewClient(connecthttp.NewTransport(http.DefaultClient, os.Getenv("URL"))))
	queue := os.Getenv("QUEUE")
	publish := func(text string) {
		must(queues.Publish(authorized(), &bbq.PublishRequest{
			Target:   &bbq.PublishRequest_Queue{Queue: queue},
			Messages: []*bbq.Message{{Body: []byte(text)}},
		}))
	}

	publish("received")
	response := must(queues.Receive(authorized(), &bbq.ReceiveRequest{Queue: queue, Wait: durationpb.New(20 * time.Second)}))
	for _, delivery := range response.Deliveries {
		fmt.Println(string(delivery.Message.Body))
		must(queues.Ack(authorized(), &bbq.AckRequest{Queue: queue, Receipts: []string{delivery.Receipt}}))
	}

	publish("streamed")
	stream := must(queues.Subscribe(authorized(), &bbq.SubscribeRequest{Queue: queue}))
	for response, err := stream.Receive(); err != io.EOF; response, err = stream.Receive() {
		for _, delivery := range must(response, err).Deliveries {
			fmt.Println(string(delivery.Message.Body))
			must(queues.Ack(authorized(), &bbq.AckRequest{Queue: queue, Receipts: []string{delivery.Receipt}, Leave: true}))
		}
	}
}
