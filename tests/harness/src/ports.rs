//! Reserves ports for servers whose addresses must be known in advance or survive a restart.

use std::net::TcpListener;
use std::ops::Range;

/// Ports for test servers. They lie below the ephemeral range, so outgoing connections never use
/// them, and above the default ports.
const RANGE: Range<u16> = 8_230..10_000;
const BLOCK_LEN: u16 = 10;

/// Nine consecutive free ports on 127.0.0.1.
pub struct Ports {
    /// The lowest of the ports.
    pub first: u16,
    /// A listener on the port just below this port range, which marks the range as taken for all
    /// other tests and processes.
    _guard: TcpListener,
}

impl Ports {
    /// Reserves the ports until the result is dropped. Panics if no block is free.
    pub fn reserve() -> Self {
        let bind = |port| TcpListener::bind(("127.0.0.1", port)).ok();
        // Probe by connecting, not binding: a child forked by another thread could inherit the
        // bound socket and keep the port busy.
        let is_free = |port| std::net::TcpStream::connect(("127.0.0.1", port)).is_err();
        let mut blocks: Vec<u16> = RANGE.step_by(BLOCK_LEN.into()).collect();
        fastrand::shuffle(&mut blocks);
        let ports = blocks.into_iter().find_map(|base| {
            let ports = Self {
                first: base + 1,
                _guard: bind(base)?,
            };
            (ports.first..base + BLOCK_LEN)
                .all(is_free)
                .then_some(ports)
        });
        ports.expect("find a free block of ports")
    }
}
