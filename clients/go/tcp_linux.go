package bbq

// Socket options that keep a slow upload from hiding the life of its connection.

import (
	"net"

	"golang.org/x/sys/unix"
)

// unsentBytesMax bounds what a ping or an ack waits behind in the kernel.
const unsentBytesMax = 16 << 10

func limitUnsent(conn *net.TCPConn) {
	// Without the option, calls are only slower beside an upload.
	control(conn, func(fd int) {
		_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_NOTSENT_LOWAT, unsentBytesMax)
	})
}

// unacked returns how many written bytes the peer has not acknowledged, or 0 if that is unknown.
func unacked(conn *net.TCPConn) (count uint64) {
	control(conn, func(fd int) {
		if queued, err := unix.IoctlGetUint32(fd, unix.SIOCOUTQ); err == nil {
			count = uint64(queued)
		}
	})
	return count
}

// control does nothing if the connection is closed.
func control(conn *net.TCPConn, do func(fd int)) {
	if raw, err := conn.SyscallConn(); err == nil {
		_ = raw.Control(func(fd uintptr) { do(int(fd)) })
	}
}
