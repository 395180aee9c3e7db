package bbq

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"connectrpc.com/connect"
)

// A closed port outside the ephemeral range, so that no other test gets it.
const nowhere = "http://127.0.0.1:1"

func TestAProfileMayNameSeveralNodes(t *testing.T) {
	addresses, err := (&Profile{URL: "https://one:7001, https://[::1],http://localhost:1"}).addresses()
	if err != nil {
		t.Fatal(err)
	}
	var all []string
	for _, address := range addresses {
		all = append(all, address.String())
	}
	same(t, "addresses", all, []string{"https://one:7001", "https://[::1]:6789", "http://localhost:1"})
	for url, why := range map[string]string{
		"https://one,":           `url is ""`,
		"https://one,http://two": "http://two would send everything in the clear",
	} {
		if _, err := (&Profile{URL: url}).addresses(); err == nil || !strings.Contains(err.Error(), why) {
			t.Fatal(url, err)
		}
	}
}

func TestTheNextNodeIsTried(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = silent.Close() }()
	for _, first := range []string{nowhere, "http://" + silent.Addr().String()} {
		server := newServer()
		client := connected(t, &Profile{URL: first + "," + listening(t, server.handler())})
		_, err := client.Publish(t.Context(), "q", Message{})
		if err != nil || !client.connection.uses(1) {
			t.Fatal(first, err)
		}
	}
}

// uses reports whether the node with this index is the current one.
func (c *connection) uses(index int) bool {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	return c.current != nil && c.current.to == c.nodes[index]
}

func TestALostNodeFailsOverToTheNext(t *testing.T) {
	var urls []string
	for range 3 {
		urls = append(urls, listening(t, newServer().handler()))
	}
	connection := dualStack(t, &Profile{URL: strings.Join(urls, ",")})
	for _, index := range []int{0, 1, 2, 0} {
		link, err := connection.connect(t.Context())
		if err != nil || !connection.uses(index) {
			t.Fatal(index, err)
		}
		connection.retire(link)
	}
}

func TestACallThatFoundNoConnectionStoredNothing(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = silent.Close() }()
	client := newClient(dualStack(t, &Profile{URL: "http://" + silent.Addr().String()}))
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, err = client.Publish(ctx, "q", Message{})
	own, ok := errors.AsType[*Error](err)
	if !ok || own.Code != connect.CodeDeadlineExceeded || !own.Unprocessed() ||
		!strings.Contains(err.Error(), "nothing was stored") {
		t.Fatal(err)
	}
}

func TestTheFirstErrorIsReturnedIfNoNodeConnects(t *testing.T) {
	_, err := dualStack(t, &Profile{URL: nowhere + ",http://127.0.0.1:2"}).connect(t.Context())
	if err == nil || !strings.Contains(err.Error(), nowhere) {
		t.Fatal(err)
	}
}

func TestANodeWithoutALeaderIsAbandoned(t *testing.T) {
	alone := listening(t, http.HandlerFunc(func(response http.ResponseWriter, _ *http.Request) {
		header := response.Header()
		header["Bbq-Leader"] = []string{""}
		header.Set("Content-Type", "application/grpc")
		header.Set("Grpc-Status", "14")
	}))
	server := newServer()
	client := connected(t, &Profile{URL: alone + "," + listening(t, server.handler())})
	if _, err := client.Publish(t.Context(), "q", Message{}); err != nil || !client.connection.uses(1) {
		t.Fatal(err)
	}
}

func TestDiscoveredNodesFollowConfiguredOnesAndReplaceEarlierDiscoveries(t *testing.T) {
	connection := dualStack(t, &Profile{URL: "https://a,https://b:7"})
	for _, advertised := range []struct {
		list    string
		learned []string
	}{
		{"a:6789,b:7,c:1,d:1", []string{"c:1", "d:1"}},
		{"[::1]:1, d:1,no address,", []string{"[::1]:1", "d:1"}},
		{strings.Repeat("a:6789,", discoveredMax) + "c:1", nil},
	} {
		connection.discover(advertised.list)
		var hosts []string
		for _, node := range connection.nodes {
			hosts = append(hosts, node.Host)
		}
		same(t, "addresses", hosts, append([]string{"a:6789", "b:7"}, advertised.learned...))
	}
	plain := dualStack(t, &Profile{URL: nowhere})
	if plain.discover("c:1"); len(plain.nodes) != 1 {
		t.Fatal("a client without TLS has learned addresses")
	}
}
