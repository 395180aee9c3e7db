package bbq

// The file that a worker touches for a liveness probe.
//
// Invariant: the file is touched only if the worker's lock can be taken, because no job starts or is settled
// without that lock. Whether the server is reachable makes no difference.

import (
	"fmt"
	"os"
	"time"
)

const (
	livenessVariable = "BBQ_LIVENESS_FILE"
	livenessInterval = 5 * time.Second
)

// LivenessFile is the path of a file that [Client.Work] creates when it starts, and touches every 5 s until it
// returns, also while the server is away. The default is the environment variable BBQ_LIVENESS_FILE; empty means
// no file. Work fails if it cannot create the file.
type LivenessFile string

func (l LivenessFile) apply(opts *consumerOptions) { opts.livenessFile = string(l) }

// startTouching touches the file now, and then every livenessInterval until stop is called.
func (w *worker) startTouching(path string) (stop func(), err error) {
	if err := touch(path); err != nil {
		return nil, fmt.Errorf("cannot create the liveness file %s: %w; set bbq.LivenessFile or %s to a writable path",
			path, err, livenessVariable)
	}
	stopped := make(chan struct{})
	go func() {
		for hasFailed := false; ; {
			select {
			case <-time.After(livenessInterval):
			case <-stopped:
				return
			}
			// This blocks if the worker is frozen.
			w.Lock()
			w.Unlock()
			err := touch(path)
			if err != nil && !hasFailed {
				w.telemetry.logger().Error("bbq: cannot touch the liveness file", "error", err)
			}
			hasFailed = err != nil
		}
	}()
	return func() { close(stopped) }, nil
}

// touch creates the file if it is missing, and sets its modification time to now.
func touch(path string) error {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	if err := file.Close(); err != nil {
		return err
	}
	now := time.Now()
	return os.Chtimes(path, now, now)
}
