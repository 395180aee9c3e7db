package bbq

import (
	"testing"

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
	proxy, client := proxied(t)
	check(client.EnsureQueue(t.Context(), "shop/q"))
	fill(t, client, "shop/q", "a")
	check(next(t, client.Subscribe(t.Context(), "shop/q")).Ack(t.Context()))
	check(client.CreateTopic(t.Context(), "plain"))
	for method, expected := range map[string][]string{
		"Publish": {"shop"}, "Subscribe": {"shop"}, "Heartbeat": {"shop"}, "CreateTopic": nil,
	} {
		same(t, method, proxy.seen(method)[0].request.Header.Values("bbq-namespace"), expected)
	}
}
