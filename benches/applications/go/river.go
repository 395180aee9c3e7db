package main

import (
	"context"
	"log/slog"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
)

// riverSystem is River on PostgreSQL, through pgx. driver/rows.py describes the tuned settings for the page.
type riverSystem struct {
	pool   *pgxpool.Pool
	config river.Config
	client *river.Client[pgx.Tx]
}

type riverJob struct {
	Body string `json:"body"`
}

func (riverJob) Kind() string { return "job" }

func connectRiver(address, settings, role string) system {
	poolConfig := must(pgxpool.ParseConfig("postgres://bench@" + address + "/postgres?sslmode=disable"))
	s := &riverSystem{}
	// River logs to standard output by default, which carries the responses.
	s.config.Logger = slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))
	if settings == "tuned" {
		poolConfig.MaxConns = 16
		s.config.FetchCooldown = river.FetchCooldownMin
		s.config.FetchPollInterval = 5 * time.Millisecond
	}
	s.pool = must(pgxpool.NewWithConfig(ctx, poolConfig))
	if role == "producer" {
		// The database is kept between rounds, because creating one takes long.
		must(must(rivermigrate.New(riverpgxv5.New(s.pool), nil)).Migrate(ctx, rivermigrate.DirectionUp, nil))
		must(s.pool.Exec(ctx, "TRUNCATE river_job, river_leader"))
	}
	// Publishing keeps the default cooldown. A shorter one would only send more notifications.
	s.client = must(river.NewClient(riverpgxv5.New(s.pool), &river.Config{Logger: s.config.Logger}))
	return s
}

func (s *riverSystem) open(string) {}

func (s *riverSystem) publish(queue string, body []byte) {
	must(s.client.Insert(ctx, riverJob{string(body)}, &river.InsertOpts{Queue: queue}))
}

func (s *riverSystem) fill(queue string, bodies [][]byte) {
	jobs := make([]river.InsertManyParams, len(bodies))
	for index, body := range bodies {
		jobs[index] = river.InsertManyParams{Args: riverJob{string(body)}, InsertOpts: &river.InsertOpts{Queue: queue}}
	}
	must(s.client.InsertManyFast(ctx, jobs))
}

func (s *riverSystem) count(queue string) (jobs int) {
	const query = "SELECT count(*) FROM river_job WHERE queue = $1 AND state <> 'completed'"
	check(s.pool.QueryRow(ctx, query, queue).Scan(&jobs))
	return jobs
}

func (s *riverSystem) work(queue string, concurrency int, handle func([]byte)) {
	// Autovacuum gives the planner these statistics in production, but comes by only once a minute.
	must(s.pool.Exec(ctx, "ANALYZE river_job (id, state, queue, priority, scheduled_at)"))
	config := s.config
	config.Queues = map[string]river.QueueConfig{queue: {MaxWorkers: concurrency}}
	config.Workers = river.NewWorkers()
	river.AddWorker(config.Workers, river.WorkFunc(func(_ context.Context, job *river.Job[riverJob]) error {
		handle([]byte(job.Args.Body))
		return nil
	}))
	check(must(river.NewClient(riverpgxv5.New(s.pool), &config)).Start(ctx))
}
