package main

import (
	"context"
	"crypto/tls"
	"net"
	"time"

	"github.com/quic-go/quic-go"
)

// dialAny tries each address of a name, such as the nodes of a cluster. quic-go alone tries only one address.
func dialAny(ctx context.Context, address string, tlsConfig *tls.Config, config *quic.Config) (conn *quic.Conn, err error) {
	name, port, _ := net.SplitHostPort(address)
	hosts, err := net.DefaultResolver.LookupHost(ctx, name)
	for _, host := range hosts {
		ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
		conn, err = quic.DialAddr(ctx, net.JoinHostPort(host, port), tlsConfig, config)
		cancel()
		if err == nil {
			break
		}
	}
	return conn, err
}
