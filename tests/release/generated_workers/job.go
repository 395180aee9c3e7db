package main

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"
)

// job is the same as job.py.
func job(body []byte) error {
	fields := strings.Fields(string(body))
	name, action, argument := fields[0], fields[1], fields[2]
	fmt.Println("start", name)
	duration, _ := time.ParseDuration(argument + "s")
	switch action {
	case "fail":
		return errors.New(argument)
	case "sleep":
		time.Sleep(duration)
	case "compute":
		for start := time.Now(); time.Since(start) < duration; {
		}
	case "await":
		for _, err := os.Stat(argument); err != nil; _, err = os.Stat(argument) {
			time.Sleep(50 * time.Millisecond)
		}
	}
	return nil
}

// unlessPlain replaces the guide's transport behind Envoy, which listens for HTTP/2 without TLS.
func unlessPlain(transport http.RoundTripper) http.RoundTripper {
	if os.Getenv("SCHEME") == "https" {
		return transport
	}
	plain := &http.Transport{Protocols: new(http.Protocols)}
	plain.Protocols.SetUnencryptedHTTP2(true)
	return plain
}
