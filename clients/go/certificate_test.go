package bbq

import (
	"context"
	"crypto/tls"
	"strings"
	"testing"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/http3"
)

func TestAClientCertificateNeedsItsKey(t *testing.T) {
	certificate, key := selfSigned()
	for _, profile := range []Profile{{ClientCertificate: certificate}, {ClientKey: key}} {
		if _, err := profile.tls(); err == nil || !strings.Contains(err.Error(), "must be set together") {
			t.Error(err)
		}
	}
}

func TestARefusedClientCertificateIsWaitedForOnlyIfItIsAFile(t *testing.T) {
	logs, server, directory := logged(t), newServer(), t.TempDir()
	tcp, udp := pair(t)
	_ = tcp.Close()
	certificate, key := selfSigned()
	profile := &Profile{URL: "https://" + udp.LocalAddr().String(), Transport: "http3", CA: certificate}
	use := func(certificate, key string) {
		profile.ClientCertificate, profile.ClientKey = writeFile(directory, "chain", certificate),
			writeFile(directory, "key", key)
	}
	use(certificate, key)
	config := must(profile.tls())
	config.ClientAuth, config.ClientCAs = tls.RequireAndVerifyClientCert, config.RootCAs
	connections := make(chan *quic.Conn, 1)
	over := &http3.Server{Handler: server.handler(), TLSConfig: config}
	over.ConnContext = func(ctx context.Context, conn *quic.Conn) context.Context {
		select {
		case connections <- conn:
		default:
		}
		return ctx
	}
	go func() { _ = over.Serve(udp) }()
	t.Cleanup(func() { _ = over.Close() })
	client := connected(t, new(*profile))
	subscription := client.Subscribe(t.Context(), "q")
	server.deliver("a")
	next(t, subscription)

	use(selfSigned())
	_ = (<-connections).CloseWithError(0, "the client certificate is no longer trusted")
	literal := *profile
	literal.ClientCertificate, literal.ClientKey = selfSigned()
	_, err := literal.Connect(t.Context())
	if err == nil || !strings.Contains(err.Error(), "`client_certificate`") ||
		strings.Contains(err.Error(), "`ca`") {
		t.Error(err)
	}
	until(t, "it warns", func() bool { return logs.lines("until their file is renewed") > 0 })
	use(certificate, key)
	until(t, "it is open again", func() bool { return len(server.subscriptions()) == 2 })
}
