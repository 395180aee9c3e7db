package bbqtest

// A throw-away server: `bbq serve --ephemeral`, which ends and deletes its data when its standard input ends.
// So it does not outlive a test process that crashes.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	bbq "bbq.internal/client"
)

const (
	binaryVariable = "BBQ_BINARY"
	// startTimeout and stopTimeout allow for a very busy machine.
	startTimeout = time.Minute
	stopTimeout  = 30 * time.Second
)

// Server is a real server on a loopback port, with empty data in a temporary directory.
type Server struct {
	// URL is https://127.0.0.1:PORT.
	URL string
	// Profile is the path of an administrator's profile, for [bbq.LoadProfile] or BBQ_PROFILE.
	Profile string
	// Client is connected with that profile. BBQ_URL, BBQ_TOKEN and the like have no effect on it.
	Client *bbq.Client

	stop func() error
}

// NewServer starts a server that is closed when the test ends. It fails the test if [StartServer] fails.
func NewServer(t testing.TB) *Server {
	t.Helper()
	server, err := StartServer(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := server.Close(); err != nil {
			t.Error(err)
		}
	})
	return server
}

// StartServer runs the program that BBQ_BINARY names, else bbq on the PATH, and waits up to a minute until it
// is ready. It is for TestMain; ctx bounds only the start. The server's warnings go to standard error.
func StartServer(ctx context.Context) (*Server, error) {
	binary := cmp.Or(strings.TrimSpace(os.Getenv(binaryVariable)), "bbq")
	command := exec.Command(binary, "serve", "--ephemeral")
	command.Stderr = os.Stderr
	stdin, err := command.StdinPipe()
	if err != nil {
		return nil, err
	}
	stdout, err := command.StdoutPipe()
	if err == nil {
		err = command.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("cannot start a test server: %w; put bbq on the PATH, or set %s to its path",
			err, binaryVariable)
	}
	server := &Server{stop: sync.OnceValue(func() error { return stop(command, stdin) })}
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	// Stopping the process ends the read.
	defer context.AfterFunc(ctx, func() { _ = server.stop() })()
	if err := server.connect(ctx, stdout); err != nil {
		return nil, fmt.Errorf("`%s serve --ephemeral` did not get ready; see its standard error: %w",
			binary, errors.Join(cmp.Or(ctx.Err(), err), server.stop()))
	}
	return server, nil
}

func (s *Server) connect(ctx context.Context, stdout io.Reader) error {
	var ready struct{ URL, Profile string }
	if err := json.NewDecoder(stdout).Decode(&ready); err != nil {
		return err
	}
	s.URL, s.Profile = ready.URL, ready.Profile
	profile, err := bbq.LoadProfile(s.Profile)
	if err == nil {
		s.Client, err = profile.Connect(ctx)
	}
	return err
}

// Close closes the client, and waits until the server has deleted its data and ended.
func (s *Server) Close() error { return errors.Join(s.Client.Close(), s.stop()) }

func stop(command *exec.Cmd, stdin io.Closer) error {
	// Either is enough, so neither error matters: a child may hold the pipe, and Windows has no SIGTERM.
	_, _ = stdin.Close(), command.Process.Signal(syscall.SIGTERM)
	defer time.AfterFunc(stopTimeout, func() { _ = command.Process.Kill() }).Stop()
	if err := command.Wait(); err != nil {
		return fmt.Errorf("the test server failed: %w", err)
	}
	return nil
}
