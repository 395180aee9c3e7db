package main

import (
	"context"
	"sync"
	"time"

	"github.com/hibiken/asynq"
)

// fillers is the number of concurrent publishes in fill, because asynq has no call for a batch.
const fillers = 64

// asynqSystem is asynq on Redis. driver/rows.py describes the tuned settings for the page.
type asynqSystem struct {
	redis     asynq.RedisClientOpt
	config    asynq.Config
	client    *asynq.Client
	inspector *asynq.Inspector
}

func connectAsynq(address, settings string) system {
	s := &asynqSystem{redis: asynq.RedisClientOpt{Addr: address}}
	if settings == "tuned" {
		s.redis.PoolSize = 80
		s.config.TaskCheckInterval = 10 * time.Millisecond
	}
	s.client, s.inspector = asynq.NewClient(s.redis), asynq.NewInspector(s.redis)
	return s
}

func (s *asynqSystem) open(string) {}

func (s *asynqSystem) publish(queue string, body []byte) {
	must(s.client.Enqueue(asynq.NewTask("job", body), asynq.Queue(queue)))
}

func (s *asynqSystem) fill(queue string, bodies [][]byte) {
	var tasks sync.WaitGroup
	for first := range fillers {
		tasks.Go(func() {
			for index := first; index < len(bodies); index += fillers {
				s.publish(queue, bodies[index])
			}
		})
	}
	tasks.Wait()
}

func (s *asynqSystem) count(queue string) int {
	return must(s.inspector.GetQueueInfo(queue)).Size
}

func (s *asynqSystem) work(queue string, concurrency int, handle func([]byte)) {
	config := s.config
	config.Concurrency, config.Queues = concurrency, map[string]int{queue: 1}
	check(asynq.NewServer(s.redis, config).Start(asynq.HandlerFunc(func(_ context.Context, task *asynq.Task) error {
		handle(task.Payload())
		return nil
	})))
}
