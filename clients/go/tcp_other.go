//go:build !linux

package bbq

// Elsewhere than on Linux, a written byte counts as acknowledged.

import "net"

func limitUnsent(*net.TCPConn) {}

func unacked(*net.TCPConn) uint64 { return 0 }
