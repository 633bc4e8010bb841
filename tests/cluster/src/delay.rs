//! Delays the packets between nodes.
//!
//! Not every kernel has netem, and a TCP proxy would hide the delay from handshakes and congestion control.
//! So netfilter queues each packet until a thread accepts it. The messages are those of
//! `linux/netfilter/nfnetlink_queue.h`; the `nfq` crate cannot wait for a packet and a deadline at once.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with, sockopt};
use ticketing_harness::process::stdout_of;
use ticketing_harness::{Result, millis};

use crate::nodes::HOSTS;

const NFNL_SUBSYS_QUEUE: u16 = 3 << 8;
const NFQNL_MSG_PACKET: u16 = NFNL_SUBSYS_QUEUE;
const NFQNL_MSG_CONFIG: u16 = NFNL_SUBSYS_QUEUE | 2;
const NFQNL_MSG_VERDICT_BATCH: u16 = NFNL_SUBSYS_QUEUE | 3;
const NFQA_VERDICT_HDR: u16 = 2;
const NF_ACCEPT: u32 = 1;
const NLM_F_REQUEST: u16 = 1;
/// `nlmsghdr` and `nfgenmsg`.
const HEADER_BYTES: usize = 20;
/// The `NFQA_CFG_*` attributes, by number.
const CONFIG: [(u16, &[u8]); 5] = [
    (1, &[1, 0, 0, 0]),    // CMD: bind.
    (2, &[0, 0, 0, 0, 1]), // PARAMS: copy no payload.
    (3, &[0, 1, 0, 0]),    // QUEUE_MAXLEN: 65,536 packets.
    (4, &[0, 0, 0, 4]),    // MASK and FLAGS: leave GSO packets whole.
    (5, &[0, 0, 0, 4]),
];

/// Adds a round trip time between all nodes until it is dropped. Clients are not delayed.
pub struct Delay {
    /// The thread exits once this is gone.
    _running: Arc<()>,
    queue: u16,
}

impl Delay {
    /// Returns `None` for a round trip of 0.
    pub fn start(round_trip_ms: u16) -> Result<Option<Self>> {
        // With the loopback's own MTU, TCP's initial window would be 640 KiB.
        stdout_of(Command::new("ip").args(["link", "set", "lo", "mtu", "1500"]))?;
        if round_trip_ms == 0 {
            return Ok(None);
        }
        let (queue, running) = (round_trip_ms, Arc::new(()));
        let socket =
            bind(queue).map_err(|error| format!("cannot open a netfilter queue: {error}"))?;
        let (one_way, handle) = (millis(round_trip_ms.into()) / 2, Arc::downgrade(&running));
        std::thread::spawn(move || {
            // A wire does not wait for a busy CPU.
            let id = rustix::thread::gettid().as_raw_pid().to_string();
            if let Err(error) = stdout_of(Command::new("chrt").args(["--fifo", "--pid", "1", &id]))
            {
                eprintln!("the delay will vary with the load: {error}");
            }
            forward(&socket, queue, one_way, || handle.strong_count() > 0)
                .expect("the netfilter queue failed");
        });
        edit_rule("--append", queue)?;
        Ok(Some(Self {
            _running: running,
            queue,
        }))
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        edit_rule("--delete", self.queue).expect("the rule should exist");
    }
}

fn edit_rule(action: &str, queue: u16) -> Result {
    let rule = format!("{action} INPUT -s {HOSTS} -d {HOSTS} -j NFQUEUE --queue-num {queue}");
    stdout_of(Command::new("iptables").args(rule.split(' '))).map(drop)
}

fn bind(queue: u16) -> io::Result<OwnedFd> {
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC,
        Some(netlink::NETFILTER),
    )?;
    sockopt::set_socket_recv_buffer_size_force(&socket, 64 << 20)?;
    send(&socket, queue, NFQNL_MSG_CONFIG, &CONFIG)?;
    Ok(socket)
}

fn forward(
    socket: &OwnedFd,
    queue: u16,
    one_way: Duration,
    is_wanted: impl Fn() -> bool,
) -> io::Result<()> {
    let (mut waiting, mut message) = (VecDeque::<(Instant, [u8; 4])>::new(), [0; 1_024]);
    while is_wanted() || !waiting.is_empty() {
        let now = Instant::now();
        let due = waiting.partition_point(|it| it.0 <= now);
        if let Some((_, id)) = waiting.drain(..due).next_back() {
            let verdict = [NF_ACCEPT.to_be_bytes(), id].concat();
            send(
                socket,
                queue,
                NFQNL_MSG_VERDICT_BATCH,
                &[(NFQA_VERDICT_HDR, &verdict)],
            )?;
        }
        let timeout = waiting
            .front()
            .map_or(millis(100), |it| it.0 - Instant::now());
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        if poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)) == Ok(1) {
            rustix::io::read(socket, &mut message)?;
            let (words, _) = message[HEADER_BYTES - 4..].as_chunks();
            if message[4..6] != NFQNL_MSG_PACKET.to_ne_bytes() {
                return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(words[0])));
            }
            // The first attribute starts with the packet's ID.
            waiting.push_back((Instant::now() + one_way, words[2]));
        }
    }
    Ok(())
}

fn send(socket: &OwnedFd, queue: u16, kind: u16, attributes: &[(u16, &[u8])]) -> io::Result<()> {
    let mut message = vec![0; HEADER_BYTES];
    for (number, value) in attributes {
        message.extend(
            [4 + value.len() as u16, *number]
                .map(u16::to_ne_bytes)
                .concat(),
        );
        message.extend(*value);
        message.resize(message.len().next_multiple_of(4), 0);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message[4..8].copy_from_slice(&[kind, NLM_F_REQUEST].map(u16::to_ne_bytes).concat());
    message[18..20].copy_from_slice(&queue.to_be_bytes());
    Ok(rustix::io::write(socket, &message).map(drop)?)
}
