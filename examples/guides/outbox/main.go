// The relay of docs/guides/outbox.md: it moves rows from the table outbox to the queue orders.
// It finds PostgreSQL through PGHOST and the related variables.
package main

import (
	"context"
	"log"
	"time"

	bbq "bbq.internal/client"
	"connectrpc.com/connect/v2"
	"github.com/jackc/pgx/v5"
)

const take = "SELECT position, id, kind, body FROM outbox ORDER BY position LIMIT 100 FOR UPDATE SKIP LOCKED"

type row struct {
	Position       int64
	ID, Kind, Body string
}

// publish returns the positions of the rows that BBQ has confirmed.
func publish(ctx context.Context, client *bbq.Client, rows []row) (positions []int64) {
	var messages []bbq.Message
	for _, row := range rows {
		messages = append(messages, bbq.Message{Body: []byte(row.Body), Kind: row.Kind, ID: row.ID, DeduplicationID: row.ID})
		positions = append(positions, row.Position)
	}
	_, err := client.PublishAll(ctx, "orders", messages...)
	if err == nil {
		return positions
	}
	if bbq.CodeOf(err) != connect.CodeResourceExhausted {
		log.Fatal(err)
	}
	if len(rows) == 1 {
		log.Println("waiting:", rows[0].ID, err)
		return nil
	}
	// Some rows may fit. Those that are already published need no room.
	positions = nil
	for i := range rows {
		positions = append(positions, publish(ctx, client, rows[i:i+1])...)
	}
	return positions
}

func main() {
	ctx := context.Background()
	client := must(bbq.Connect(ctx))
	database := must(pgx.Connect(ctx, ""))
	for {
		tx := must(database.Begin(ctx))
		rows := must(pgx.CollectRows(must(tx.Query(ctx, take)), pgx.RowToStructByPos[row]))
		var confirmed []int64
		if len(rows) > 0 {
			confirmed = publish(ctx, client, rows)
		}
		must(tx.Exec(ctx, "DELETE FROM outbox WHERE position = ANY ($1)", confirmed))
		if err := tx.Commit(ctx); err != nil {
			log.Fatal(err)
		}
		if len(rows) == 0 {
			time.Sleep(100 * time.Millisecond)
		} else if len(confirmed) == 0 {
			time.Sleep(time.Second)
		}
	}
}

// must ends the relay at an error.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
