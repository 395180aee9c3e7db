package main

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/quic-go/quic-go/http3"
)

// job is the same as job.py.
func job(body []byte) error {
	fields := strings.Fields(cmp.Or(string(body), "0 sleep 0"))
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
	fmt.Println("end", name)
	return nil
}

// forRoute replaces the guide's transport with HTTP/2 behind a TCP balancer, and behind Envoy, which has no TLS.
func forRoute(transport *http3.Transport) http.RoundTripper {
	if os.Getenv("SCHEME") == "https" && os.Getenv("TCP_ONLY") == "" {
		transport.Dial = dialAny
		return transport
	}
	http2 := &http.Transport{TLSClientConfig: transport.TLSClientConfig, Protocols: new(http.Protocols)}
	http2.Protocols.SetHTTP2(true)
	http2.Protocols.SetUnencryptedHTTP2(true)
	return http2
}
