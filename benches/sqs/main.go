// The load generator of the SQS benchmark. `run` starts the servers and passes, after the flags: the file of
// the access key, a line of versions, and the address and process id of BBQ and then of ElasticMQ.
package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

var (
	connections = flag.Int("connections", 64, "connections in the rows of throughput")
	rounds      = flag.Int("rounds", 5, "rounds, in each of which both servers run every workload")
	phase       = flag.Duration("phase", 2*time.Second, "duration of each measured phase")
	warmUp      = flag.Duration("warm-up", 30*time.Second, "least duration of the JVM's warm-up; 0 for none")
	rate        = flag.Int("rate", 100, "messages a second to the waiting long poll")
	limit       = flag.Duration("limit", 220*time.Second, "omit the rounds that would end after this time")
)

type server struct {
	name, address, pid string
	queues             int
	rows               []string
	samples            map[string][]float64
}

func (s *server) record(row string, value float64) {
	if !slices.Contains(s.rows, row) {
		s.rows = append(s.rows, row)
	}
	s.samples[row] = append(s.samples[row], value)
}

func (s *server) recordLatency(name string, milliseconds []float64) {
	s.record(name+", p50 (ms)", quantile(milliseconds, 0.5))
	s.record(name+", p99 (ms)", quantile(milliseconds, 0.99))
}

// cpu returns a process's user and system time. Linux reports them in hundredths of a second.
func cpu(pid string) time.Duration {
	stat := must(os.ReadFile("/proc/" + pid + "/stat"))
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:])
	ticks := must(strconv.Atoi(string(fields[11]))) + must(strconv.Atoi(string(fields[12])))
	return time.Duration(ticks) * 10 * time.Millisecond
}

// compiling returns the part of a JVM's CPU time that its just-in-time compilers took.
func compiling(pid string) (total time.Duration) {
	for _, task := range must(os.ReadDir("/proc/" + pid + "/task")) {
		thread := pid + "/task/" + task.Name()
		// A thread that has ended is not a compiler, because `run` fixes their number.
		if name, _ := os.ReadFile("/proc/" + thread + "/comm"); bytes.Contains(name, []byte("Compiler")) {
			total += cpu(thread)
		}
	}
	return total
}

// settle gives a server up to 2 s to end its background work, which would slow down the other server.
func (s *server) settle() {
	for range 20 {
		before := cpu(s.pid)
		if time.Sleep(100 * time.Millisecond); cpu(s.pid)-before <= 10*time.Millisecond {
			return
		}
	}
}

// repeat runs `step` on each client until the time is over or it returns 0, and sums what it returns.
func repeat(clients []*client, duration time.Duration, step func(*client) int) float64 {
	var total atomic.Int64
	var tasks sync.WaitGroup
	start := time.Now()
	for _, c := range clients {
		tasks.Go(func() {
			for count := 1; count > 0 && time.Since(start) < duration; {
				count = step(c)
				total.Add(int64(count))
			}
		})
	}
	tasks.Wait()
	return float64(total.Load())
}

// runWorkloads runs every workload once. Each has a new queue.
func (s *server) runWorkloads(duration time.Duration) {
	clients := make([]*client, *connections)
	for index := range clients {
		clients[index] = connect(s)
		defer clients[index].conn.Close()
	}
	measure := func(name string, step func(*client) int) {
		start, before := time.Now(), cpu(s.pid)
		messages := repeat(clients, duration, step)
		s.record(name+" (messages/s)", messages/time.Since(start).Seconds())
		s.record(name+", server's CPU (µs/message)", float64((cpu(s.pid)-before).Microseconds())/messages)
	}
	drain := func(q *queue) {
		repeat(clients, time.Minute, func(c *client) int { return q.consume(c, batchSize) })
		q.finish()
	}
	for _, size := range []int{1, batchSize} {
		q, suffix := createQueue(s), ""
		if size > 1 {
			suffix = fmt.Sprintf(", batches of %d", size)
		}
		measure("SendMessage"+suffix, func(c *client) int { return q.send(c, size) })
		q.seen = make([]atomic.Bool, q.sent.Load())
		measure("ReceiveMessage + DeleteMessage"+suffix, func(c *client) int { return q.consume(c, size) })
		drain(q)
	}

	q := createQueue(s)
	var latencies []float64
	repeat(clients[:1], duration, func(c *client) int {
		start := time.Now()
		q.send(c, 1)
		latencies = append(latencies, time.Since(start).Seconds()*1000)
		return 1
	})
	s.recordLatency("SendMessage from one connection", latencies)
	q.seen = make([]atomic.Bool, q.sent.Load())
	drain(q)

	s.recordLatency("From send to a waiting long poll", s.longPoll(clients[0], duration))
	s.settle()
}

// longPoll returns the milliseconds from the start of each send to the receiver's response. The receiver
// deletes only at the end, so that it is already waiting when the next message is sent.
func (s *server) longPoll(receiver *client, duration time.Duration) (latencies []float64) {
	count := max(1, int(duration.Seconds()*float64(*rate)))
	q, origin, sentAt := createQueue(s), time.Now(), make([]atomic.Int64, count)
	q.seen = make([]atomic.Bool, count)
	var sender sync.WaitGroup
	sender.Go(func() {
		ticks := time.Tick(time.Second / time.Duration(*rate))
		for id := range count {
			<-ticks
			sentAt[id].Store(int64(time.Since(origin)))
			q.send(q.admin, 1)
		}
	})
	var handles [][]byte
	for len(handles) < count {
		received := q.receive(receiver, 1, 20, nil, func(id int) {
			latencies = append(latencies, float64(int64(time.Since(origin))-sentAt[id].Load())/1e6)
		})
		if len(received) != 1 {
			log.Fatalf("%s: a long poll returned %d messages", s.name, len(received))
		}
		handles = append(handles, bytes.Clone(received[0]))
	}
	sender.Wait()
	for batch := range slices.Chunk(handles, batchSize) {
		q.delete(receiver, batch, true)
	}
	q.finish()
	return latencies
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	args := flag.Args()
	if len(args) != 6 || min(*connections, *rounds, *rate, int(phase.Milliseconds())) < 1 {
		log.Fatal("usage: benches/sqs/run BINARY [FLAG...], with positive values; -help lists the flags")
	}
	// More threads would spend the servers' CPU time on looking for work.
	runtime.GOMAXPROCS(1)
	check(json.Unmarshal(must(os.ReadFile(args[0])), &key))
	bbq := &server{name: "BBQ", address: args[2], pid: args[3], samples: map[string][]float64{}}
	peer := &server{name: "ElasticMQ", address: args[4], pid: args[5], samples: map[string][]float64{}}

	start := time.Now()
	if *warmUp > 0 {
		log.Print("warming up")
		for time.Since(start) < *warmUp {
			peer.runWorkloads(*phase / 2)
		}
		bbq.runWorkloads(*phase / 4)
		clear(bbq.samples)
		clear(peer.samples)
	}
	peerBefore, compilingBefore := cpu(peer.pid), compiling(peer.pid)
	done, longest := 0, time.Duration(0)
	for order := []*server{bbq, peer}; done < *rounds; slices.Reverse(order) {
		if done > 0 && time.Since(start)+longest > *limit {
			log.Printf("stopping after round %d, because another would exceed -limit", done)
			break
		}
		done++
		roundStart := time.Now()
		for _, s := range order {
			s.runWorkloads(*phase)
			// A rate that rises from round to round shows that the warm-up was too short.
			log.Printf("round %d: %s: %s: %.0f", done, s.name, s.rows[0], s.samples[s.rows[0]][done-1])
		}
		longest = max(longest, time.Since(roundStart))
	}

	fmt.Println("| | BBQ | ElasticMQ | BBQ ÷ ElasticMQ |\n|---|--:|--:|--:|")
	for _, row := range bbq.rows {
		ours, theirs := quantile(bbq.samples[row], 0.5), quantile(peer.samples[row], 0.5)
		fmt.Printf("| %s | %s | %s | %.2f |\n", row, format(ours), format(theirs), ours/theirs)
	}
	fmt.Printf("\n%s\nMedians of %d rounds, %v a phase, warm-up of %v. ", args[1], done, *phase, *warmUp)
	fmt.Printf("%d connections, %d-byte bodies, %d messages/s to the long poll.\n",
		*connections, bodyBytes, *rate)
	fmt.Printf("The load generator (%s) shared %d cores with the servers and took %.1f s of CPU in %.0f s.\n",
		runtime.Version(), runtime.NumCPU(), cpu("self").Seconds(), time.Since(start).Seconds())
	fmt.Printf("Compilation took %.0f%% of the JVM's CPU in the rounds; if it is much, raise -warm-up.\n",
		100*(compiling(peer.pid)-compilingBefore).Seconds()/(cpu(peer.pid)-peerBefore).Seconds())
}

// quantile interpolates between the two nearest samples.
func quantile(samples []float64, fraction float64) float64 {
	slices.Sort(samples)
	position := fraction * float64(len(samples)-1)
	low := int(position)
	return samples[low] + (position-float64(low))*(samples[min(low+1, len(samples)-1)]-samples[low])
}

func format(value float64) string {
	if value < 100 {
		return fmt.Sprintf("%.2f", value)
	}
	return fmt.Sprintf("%.0f", value)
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
