// Command conformance runs one scenario of clients/conformance/scenarios.md, which specifies its steps.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"strings"

	bbq "bbq.internal/client"
)

var scenarios = map[string]func(*fixture){
	"publish-consume":   publishConsume,
	"publisher-refusal": publisherRefusal,
	"publisher-full":    publisherFull,
	"publisher-outage":  publisherOutage,
	"cancel":            cancel,
	"restart":           survives("restart"),
	"kill":              survives("kill"),
	"idle":              idle,
	"lease-expiry":      leaseExpiry,
	"lease-extension":   leaseExtension,
	"stale-receipt":     staleReceipt,
	"handler":           handler,
	"no-room":           noRoom,
	"refusals":          refusals,
	"errors":            table,
	"deadline":          deadline,
	"outage":            outage,
	"node-lost":         nodeLost,
	"large-body":        largeBody,
	"binary-bodies":     binaryBodies,
	"unicode":           unicode,
	"auto":              auto,
	"endings":           endings,
	"failure-report":    failureReport,
	"helpers":           helpers,
	"flow-control":      flowControl,
	"testing":           testKit,
	"exit":              exit,
}

// These processes are steered from outside, and report no result.
var workers = map[string]func(*fixture) error{"work": work, "scripted": scripted, "exit-child": exitChild}

func main() {
	fixture := fixture{ctx: context.Background()}
	scenario := flag.String("scenario", "", "what to do")
	transport := flag.String("transport", "", "h3, h2 or auto")
	flag.StringVar(&fixture.queue, "queue", "", "an unused queue")
	flag.IntVar(&fixture.messages, "messages", 0, "how many messages")
	flag.IntVar(&fixture.subscriptions, "subscriptions", 0, "how many subscriptions")
	flag.Parse()
	if *scenario == "values" {
		serveValues()
		return
	}
	if err := run(&fixture, *scenario, *transport); err != nil {
		fmt.Fprintln(os.Stderr, err)
		if workers[*scenario] == nil {
			say(map[string]string{"result": "failed", "why": oneLine(err)})
		}
		os.Exit(1)
	}
	if workers[*scenario] == nil {
		say(map[string]string{"result": "passed"})
	}
}

func oneLine(err error) string { return strings.Join(strings.Fields(err.Error()), " ") }

func run(fixture *fixture, scenario, transport string) (err error) {
	defer func() {
		if raised := recover(); raised != nil {
			failed, ok := raised.(failure)
			if !ok {
				panic(raised)
			}
			err = failed.error
		}
	}()
	fixture.profile = *get(bbq.FindProfile())
	if chosen, ok := map[string]string{"h3": "http3", "h2": "http2"}[transport]; ok {
		fixture.profile.Transport = chosen
	}
	if worker := workers[scenario]; worker != nil {
		return worker(fixture)
	}
	do, ok := scenarios[scenario]
	if !ok {
		return fmt.Errorf("no scenario %s", scenario)
	}
	fixture.client = get(fixture.profile.Connect(fixture.ctx))
	do(fixture)
	return fixture.client.Close()
}
