// Package h3 lets the generated clients call BBQ over HTTP/3, without the rest of package bbq:
//
//	transport := h3.NewTransport(&tls.Config{RootCAs: roots})
//	defer transport.Close()
//	queues := bbqv1connect.NewQueueServiceClient(connect.NewClient(connecthttp.NewTransport(
//		&http.Client{Transport: transport}, "https://host:6789", connecthttp.WithGRPC(), connecthttp.WithReadMaxBytes(0))))
//
// The caller sends the token, sets deadlines and repeats failed calls. The module's README has a whole program.
package h3

import (
	"crypto/tls"
	"time"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
)

// NewTransport returns quic-go's transport with the settings of [QUICConfig]. It connects on the first call,
// and again after a connection is lost. It does not fall back to HTTP/2. A nil config trusts the system's
// roots. Close it to release its UDP socket.
func NewTransport(config *tls.Config) *http3.Transport {
	return &http3.Transport{TLSClientConfig: config, QUICConfig: QUICConfig(), DisableCompression: true}
}

// QUICConfig returns the QUIC settings for a connection to BBQ. They keep an idle connection open, and end a
// silent one within 10 s.
func QUICConfig() *quic.Config {
	return &quic.Config{
		Versions: []quic.Version{quic.Version1},
		// Only a ping reveals a restart of the server to an idle subscriber.
		KeepAlivePeriod:    time.Second,
		MaxIdleTimeout:     8 * time.Second,
		MaxIncomingStreams: -1,
		// This size fits every path that QUIC may use (RFC 9000, section 14). quic-go has no black hole
		// detection: once it has raised the size, it hangs if the path's MTU shrinks.
		InitialPacketSize:       1200,
		DisablePathMTUDiscovery: true,
	}
}
