package bbq

import (
	"context"
	"net/http"
	"path"
	"sync"
	"testing"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

func TestEveryRequestThatNamesAQueueOrTopicHasANamespace(t *testing.T) {
	for _, file := range []protoreflect.FileDescriptor{bbqv1.File_bbq_v1_queue_service_proto,
		bbqv1.File_bbq_v1_admin_service_proto, bbqv1.File_bbq_v1_cluster_service_proto} {
		methods := file.Services().Get(0).Methods()
		for i := range methods.Len() {
			input := methods.Get(i).Input()
			for _, name := range []protoreflect.Name{"queue", "topic", "name", "prefix"} {
				field, expected := input.Fields().ByName(name), "shop"
				if field == nil {
					continue
				}
				if input.Name() == "CreateTokenRequest" {
					expected = ""
				}
				request := must(protoregistry.GlobalTypes.FindMessageByName(input.FullName())).New()
				request.Set(field, protoreflect.ValueOfString("shop/x"))
				is(t, string(field.FullName()), namespaceOf(request.Interface()), expected)
			}
		}
	}
}

func TestOnlyACompleteAndValidNamespaceIsSent(t *testing.T) {
	for prefix, expected := range map[string]string{
		"aZ0._-/": "aZ0._-", "shop": "", "": "", "/q": "", "a b/q": "", "a\n/q": "", "é/q": "",
	} {
		is(t, prefix, namespaceOf(&bbqv1.ListQueuesRequest{Prefix: prefix}), expected)
	}
	transaction := &bbqv1.TransactRequest{Publishes: []*bbqv1.PublishRequest{toTopic("b/t", "", nil)}}
	is(t, "without acks", namespaceOf(transaction), "b")
	transaction.Acks = []*bbqv1.AckRequest{{Queue: "a/q"}}
	is(t, "with acks", namespaceOf(transaction), "a")
}

func TestCallsAndStreamsSendTheNamespaceHeader(t *testing.T) {
	server := newServer()
	var seen sync.Map
	handler := server.handler()
	client := connected(t, &Profile{URL: listening(t, http.HandlerFunc(
		func(response http.ResponseWriter, request *http.Request) {
			seen.Store(path.Base(request.URL.Path), request.Header.Values("bbq-namespace"))
			handler.ServeHTTP(response, request)
		}))})
	server.deliver("a")
	is(t, "the ack", next(t, client.Subscribe(t.Context(), "shop/q")).Ack(t.Context()), nil)
	_ = client.CreateTopic(t.Context(), "mail/t")
	must(client.Publish(t.Context(), "q", Message{}))
	for method, expected := range map[string][]string{
		"Subscribe": {"shop"}, "Ack": {"shop"}, "CreateTopic": {"mail"}, "Publish": nil,
	} {
		values, _ := seen.Load(method)
		same(t, method, values.([]string), expected)
	}
}

func TestALostClusterBehindAProxyDoesNotTouchAnotherNamespace(t *testing.T) {
	server, refused := newServer(), make(chan struct{}, 1)
	handler := server.handler()
	client := connected(t, &Profile{URL: listening(t, http.HandlerFunc(
		func(response http.ResponseWriter, request *http.Request) {
			if request.Header.Get(namespaceHeader) != "lost" {
				handler.ServeHTTP(response, request)
				return
			}
			response.Header()[leaderHeader] = []string{""}
			response.Header().Set("Content-Type", "application/grpc")
			response.Header().Set("Grpc-Status", "14")
			notify(refused)
		}))})
	link := client.link(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	go func() { _, _ = client.Publish(ctx, "lost/q", Message{}) }()
	soon(t, "a retry", func() { _, _ = <-refused, <-refused })
	must(client.Publish(t.Context(), "well/a", Message{}))
	must(client.Publish(t.Context(), "well/b", Message{}))
	is(t, "the link", client.link(t), link)
	is(t, "the producer", server.calls[1].GetProducerId(), server.calls[0].GetProducerId())
	is(t, "the start of the window", server.calls[1].GetFirstUnconfirmedSequence(), 2)
	is(t, "the sequence", server.calls[1].GetRequestSequence(), 2)
}

func TestOnlyIdleProducersAreDropped(t *testing.T) {
	producers, start := newProducers(nil), time.Now()
	producers.of("idle", start)
	busy := producers.of("busy", start)
	producers.of("busy", start.Add(producerIdleMax/2))
	is(t, "the busy one", producers.of("busy", start.Add(producerIdleMax+time.Second)), busy)
	is(t, "producers", len(producers.byNamespace), 1)
}
