// The Go program of the benchmark. driver/programs.py describes its arguments and commands.
package main

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	idDigits   = 8
	padding    = 192
	batch      = 1000
	poolLength = 1 << 22
)

var ctx = context.Background()

// A system is a job queue. Its methods end the program if they fail.
type system interface {
	// open creates the queue if the system needs that.
	open(queue string)
	// publish returns when the job is confirmed.
	publish(queue string, body []byte)
	// fill publishes jobs in the fastest way.
	fill(queue string, bodies [][]byte)
	// count returns the number of jobs that are not acked.
	count(queue string) int
	// work starts a worker. A concurrency of 0 is the system's default.
	work(queue string, concurrency int, handle func(body []byte))
}

type request struct {
	Command     string
	Queue       string
	Tasks       int
	WarmUpS     float64 `json:"warm_up_s"`
	MeasuredS   float64 `json:"measured_s"`
	First, End  int
	Concurrency int
	Jobs        int
	DurationsMs []int `json:"durations_ms"`
	Path        string
}

type response map[string]any

type program struct {
	system system
	pool   []byte
	// For each queue that this process works on: when each job started and ended, as the bits of a float64.
	times map[string][]atomic.Uint64
}

func main() {
	name, settings, role, address := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	random := make([]byte, poolLength)
	must(rand.Read(random))
	p := program{pool: base64.StdEncoding.AppendEncode(nil, random), times: map[string][]atomic.Uint64{}}
	switch name {
	case "bbq":
		p.system = connectBBQ(address, "http3")
	case "bbq-http2":
		p.system = connectBBQ(address, "http2")
	case "asynq":
		p.system = connectAsynq(address, settings)
	case "river":
		p.system = connectRiver(address, settings, role)
	}
	commands := map[string]func(request) response{
		"publish": p.publish, "fill": p.fill, "count": p.count, "work": p.work, "report": p.report,
	}
	requests, responses := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	check(responses.Encode(response{}))
	for {
		var r request
		err := requests.Decode(&r)
		if err == io.EOF {
			return
		}
		check(err)
		check(responses.Encode(commands[r.Command](r)))
	}
}

func (p *program) body(id int) []byte {
	offset := id * padding % poolLength
	body := fmt.Appendf(make([]byte, 0, idDigits+padding), "%0*d", idDigits, id)
	return append(body, p.pool[offset:offset+padding]...)
}

func (p *program) publish(r request) response {
	p.system.open(r.Queue)
	from := now() + r.WarmUpS
	until := from + r.MeasuredS
	var jobs, measured atomic.Int64
	var tasks sync.WaitGroup
	for range r.Tasks {
		tasks.Go(func() {
			for {
				p.system.publish(r.Queue, p.body(int(jobs.Add(1)-1)))
				at := now()
				if at >= until {
					return
				}
				if at >= from {
					measured.Add(1)
				}
			}
		})
	}
	tasks.Wait()
	return response{"jobs": jobs.Load(), "measured": measured.Load()}
}

func (p *program) fill(r request) response {
	p.system.open(r.Queue)
	for from := r.First; from < r.End; from += batch {
		bodies := make([][]byte, min(batch, r.End-from))
		for index := range bodies {
			bodies[index] = p.body(from + index)
		}
		p.system.fill(r.Queue, bodies)
	}
	return response{"at": now()}
}

func (p *program) count(r request) response {
	return response{"jobs": p.system.count(r.Queue)}
}

func (p *program) work(r request) response {
	times := make([]atomic.Uint64, 2*r.Jobs)
	p.times[r.Queue] = times
	at := now()
	p.system.work(r.Queue, r.Concurrency, func(body []byte) {
		id := must(strconv.Atoi(string(body[:idDigits])))
		times[2*id].Store(math.Float64bits(now()))
		if r.DurationsMs != nil {
			time.Sleep(time.Duration(r.DurationsMs[id]) * time.Millisecond)
			times[2*id+1].Store(math.Float64bits(now()))
		}
	})
	return response{"at": at}
}

func (p *program) report(r request) response {
	times := p.times[r.Queue]
	var content []byte
	for index := range times {
		content = binary.NativeEndian.AppendUint64(content, times[index].Load())
	}
	check(os.WriteFile(r.Path, content, 0o600))
	return response{}
}

// now returns the seconds since the Unix epoch.
func now() float64 {
	return float64(time.Now().UnixMicro()) / 1e6
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
