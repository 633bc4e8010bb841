//go:build !unix

package ticketing

import "syscall"

// hasUnread cannot peek at a socket here, so only the reader's own progress shows a backlog.
func hasUnread(syscall.RawConn) bool { return false }
