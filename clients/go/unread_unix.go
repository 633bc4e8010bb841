//go:build unix

package ticketing

import "syscall"

// hasUnread reports whether bytes are waiting in a socket. It never blocks, because Go's sockets are
// nonblocking.
func hasUnread(socket syscall.RawConn) bool {
	count := 0
	socket.Control(func(fd uintptr) {
		count, _, _ = syscall.Recvfrom(int(fd), make([]byte, 1), syscall.MSG_PEEK)
	})
	return count > 0
}
