// A net/http service that publishes each order to the queue "orders", and stops cleanly on SIGTERM.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	bbq "bbq.internal/client"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() (err error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	// Reads BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE. With Lazy, the service starts even while BBQ is down.
	client, err := bbq.Connect(ctx, bbq.Lazy())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()

	http.HandleFunc("GET /healthz", func(http.ResponseWriter, *http.Request) {})
	http.HandleFunc("POST /orders", func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), 5*time.Second)
		defer cancel()
		var order struct {
			ID int64 `json:"id"`
		}
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<20)).Decode(&order); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
		} else if _, err := client.Publish(ctx, "orders", bbq.JSON(order)); err != nil {
			log.Print(err)
			http.Error(w, "the order was not confirmed", http.StatusServiceUnavailable)
		} else {
			w.WriteHeader(http.StatusAccepted)
		}
	})
	server, failed := &http.Server{Addr: "127.0.0.1:" + os.Getenv("PORT")}, make(chan error, 1)
	go func() { failed <- server.ListenAndServe() }()
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
		return server.Shutdown(context.Background()) // waits for running requests
	}
}
