package bbq

// The namespace of a request. A proxy may route by it to separate clusters, so every call repeats it in a
// header, and a failure in one namespace must not hold up the calls of another.

import (
	"cmp"
	"net/http"
	"strings"

	bbqv1 "bbq.internal/client/gen/bbq/v1"
)

const namespaceHeader = "Bbq-Namespace"

// setNamespace adds the namespace header if the request names a queue or topic in a namespace.
func setNamespace(header http.Header, request any) {
	if namespace := namespaceOf(request); namespace != "" {
		header.Set(namespaceHeader, namespace)
	}
}

// namespaceOf returns "" for the default namespace, and for an invalid one, which may not fit in a header.
func namespaceOf(request any) string {
	namespace, _, hasNamespace := strings.Cut(nameIn(request), "/")
	if !hasNamespace || strings.ContainsFunc(namespace, isInvalidInName) {
		return ""
	}
	return namespace
}

func isInvalidInName(r rune) bool {
	isAlphanumeric := ('a' <= r && r <= 'z') || ('A' <= r && r <= 'Z') || ('0' <= r && r <= '9')
	return !isAlphanumeric && r != '.' && r != '_' && r != '-'
}

// nameIn returns the first name of a queue, topic or schedule, or name prefix, in a request, or "".
func nameIn(request any) string {
	switch request := request.(type) {
	case *bbqv1.PublishRequest:
		return cmp.Or(request.GetQueue(), request.GetTopic())
	case *bbqv1.TransactRequest:
		if acks := request.GetAcks(); len(acks) > 0 {
			return nameIn(acks[0])
		}
		if publishes := request.GetPublishes(); len(publishes) > 0 {
			return nameIn(publishes[0])
		}
	case *bbqv1.ExplainDeliveryRequest:
		return cmp.Or(request.GetQueue(), request.GetTopic())
	case *bbqv1.WatchStatsRequest:
		return cmp.Or(request.GetQueue(), request.GetPrefix())
	case *bbqv1.ListQueuesRequest:
		return request.GetPrefix()
	case *bbqv1.CreateTokenRequest:
		// Its name is the token's.
	case interface{ GetQueue() string }:
		return request.GetQueue()
	case interface{ GetTopic() string }:
		return request.GetTopic()
	case interface{ GetName() string }:
		return request.GetName()
	}
	return ""
}
