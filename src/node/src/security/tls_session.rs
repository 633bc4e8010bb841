//! Runs rustls over a non-blocking socket, for clients and for peers.

use std::io::{self, Read, Write};

use rustls::{ClientConnection, Connection, ServerConnection};
use ticketing_core::address::Host;
use ticketing_security::tls::{Acceptor, PeerTls};

use crate::limits::TLS_RECORD_BYTES;

/// The TLS state of one connection. The handshake runs during the first reads.
#[derive(Debug)]
pub struct TlsSession {
    connection: Connection,
    /// Buffered ciphertext, of which `sent` bytes are written.
    outgoing: Vec<u8>,
    sent: usize,
    /// How many bytes of the current write have already been encrypted into `outgoing`.
    taken: usize,
}

impl TlsSession {
    /// Starts the session of an inbound connection.
    ///
    /// # Errors
    /// rustls cannot create a session, which should not happen with a valid config.
    pub fn accept(tls: &Acceptor) -> io::Result<Self> {
        let connection = ServerConnection::new(tls.config()).map_err(io::Error::other)?;
        Ok(Self::new(connection.into()))
    }

    /// Starts the session of an outbound connection. The peer's certificate must be valid for `host`.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub fn connect(tls: &PeerTls, host: &Host) -> io::Result<Self> {
        let connection =
            ClientConnection::new(tls.outbound(), host.server_name()?).map_err(io::Error::other)?;
        Ok(Self::new(connection.into()))
    }

    /// Reads plaintext into `buffer`. Returns 0 at the end of the stream.
    ///
    /// # Errors
    /// The socket's error, including `WouldBlock`; `InvalidData` for invalid TLS data.
    pub fn read(
        &mut self,
        socket: &mut (impl Read + Write),
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        loop {
            // First send any TLS handshake data that did not fit in the socket's send buffer
            // earlier.
            self.flush_control(socket)?;
            match self.connection.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            // Read from the socket only once before consuming plaintext again. rustls rejects input
            // while its plaintext buffer is full, or after `close_notify`.
            if self.connection.read_tls(socket)? == 0 {
                return Ok(0);
            }
            if let Err(error) = self.connection.process_new_packets() {
                // Try to send the TLS alert.
                let _ = self.flush_control(socket);
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
    }

    /// Returns the number of plaintext bytes fully passed to the kernel.
    ///
    /// # Errors
    /// The socket's error. After `WouldBlock`, the next call must start with the same bytes.
    pub fn write(&mut self, socket: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
        if self.taken == 0 {
            let some = &bytes[..bytes.len().min(TLS_RECORD_BYTES)];
            self.taken = self.connection.writer().write(some)?;
        }
        self.flush(socket)?;
        Ok(std::mem::take(&mut self.taken))
    }

    fn new(connection: Connection) -> Self {
        Self {
            connection,
            outgoing: Vec::new(),
            sent: 0,
            taken: 0,
        }
    }

    /// Flushes on behalf of a read, unless a write is blocked. Completing that write here would
    /// deliver a grant that the shard still considers unwritten, and may release.
    fn flush_control(&mut self, socket: &mut impl Write) -> io::Result<()> {
        if self.taken > 0 {
            return Ok(());
        }
        match self.flush(socket) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            result => result,
        }
    }

    /// Succeeds once all buffered ciphertext is written.
    fn flush(&mut self, socket: &mut impl Write) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut self.outgoing)?;
        }
        while self.sent < self.outgoing.len() {
            match socket.write(&self.outgoing[self.sent..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => self.sent += count,
            }
        }
        self.outgoing.clear();
        self.sent = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use ticketing_harness::Certificate;

    use super::*;

    /// Otherwise a client could hold a grant that the shard releases as unwritten.
    #[test]
    fn a_read_does_not_complete_a_blocked_write() {
        let own = Certificate::loopback();
        let tls = PeerTls::from_files(&own.file, &own.key_file, &own.file, false).unwrap();
        let mut client = TlsSession::connect(&tls, &Host::LOOPBACK).unwrap();
        let mut server = TlsSession::accept(tls.inbound()).unwrap();
        let (mut near, mut far) = UnixStream::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        far.set_nonblocking(true).unwrap();
        let mut read_all =
            || std::iter::from_fn(|| client.read(&mut near, &mut [0; 4_096]).ok()).sum::<usize>();
        while server.connection.is_handshaking() {
            assert_eq!(read_all(), 0);
            assert!(server.read(&mut far, &mut [0]).is_err());
        }

        let written: usize = std::iter::from_fn(|| server.write(&mut far, &[0; 4_096]).ok()).sum();
        assert_eq!(read_all(), written);
        assert!(server.read(&mut far, &mut [0]).is_err());
        assert_eq!(read_all(), 0);
        assert_eq!(server.write(&mut far, &[0; 4_096]).unwrap(), 4_096);
        assert_eq!(read_all(), 4_096);
    }
}
