// The same as publisher.py.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	bbq "example.com/worker/gen/bbq/v1"
	"example.com/worker/gen/bbq/v1/bbqv1connect"
	"github.com/quic-go/quic-go/http3"
)

func read(path string) []byte {
	content, err := os.ReadFile(path)
	if err != nil {
		log.Fatal(err)
	}
	return content
}

func main() {
	stop, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(read("bbq-data/ca.pem"))
	client := &http.Client{Transport: forRoute(&http3.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}})}
	grpc := connecthttp.NewTransport(client, os.Getenv("SCHEME")+"://"+os.Getenv("ADDRESS"), connecthttp.WithGRPC())
	queues := bbqv1connect.NewQueueServiceClient(connect.NewClient(grpc))
	for number, line := range strings.Split(string(read(os.Getenv("JOBS"))), "\n") {
		if stop.Err() != nil {
			break
		}
		key, body, _ := strings.Cut(line, ",")
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		ctx, call := connect.NewClientContext(ctx)
		call.RequestHeader().Set("Authorization", "Bearer "+os.Getenv("TOKEN"))
		_, err := queues.Publish(ctx, &bbq.PublishRequest{
			Target:   &bbq.PublishRequest_Queue{Queue: os.Getenv("QUEUE")},
			Messages: []*bbq.Message{{OrderingKey: key, Body: []byte(body)}},
		})
		cancel()
		if err != nil {
			fmt.Println("failed", number, time.Now().Format(time.TimeOnly), err)
		} else {
			fmt.Println("confirmed", number)
		}
		time.Sleep(200 * time.Millisecond)
	}
}
