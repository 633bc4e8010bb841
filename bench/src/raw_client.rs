//! A closed-loop version 3 client on one epoll thread, cheap enough to saturate a server.

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use ticketing_harness::RawClient;
use ticketing_loadgen::checker::ExclusionChecker;
use ticketing_protocol::{ParsedReply, Reply, Request, parse_reply};

use crate::Result;
use crate::measure::{KeyOrder, LEASE, Workload};

const EVENTS_MAX: usize = 1_024;
const READ_MAX: usize = 64 << 10;
const TIMER: Token = Token(usize::MAX);

/// The replies received during one call of [`Driver::run_for`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Locks that were granted and whose release was acknowledged.
    pub pairs: u64,
    /// Requests that got Busy. Each is retried at once.
    pub busy: u64,
}

/// Runs tasks that each acquire a key, hold it, release it and wait for the acknowledgement.
pub struct Driver {
    poll: Poll,
    /// Ends holds. An epoll timeout would be rounded up to a millisecond.
    timer: OwnedFd,
    connections: Vec<Connection>,
    /// Connections to flush.
    dirty: Vec<usize>,
    scratch: Vec<u8>,
    tasks: Vec<Task>,
    names: Vec<String>,
    /// Empty if each task keeps its own key.
    schedule: std::iter::Cycle<std::vec::IntoIter<u32>>,
    hold: Duration,
    /// Holders, in the order in which their holds end.
    holders: VecDeque<(Instant, usize)>,
    checker: ExclusionChecker,
    counts: Counts,
    is_draining: bool,
}

struct Connection {
    stream: TcpStream,
    input: Vec<u8>,
    output: Vec<u8>,
}

struct Task {
    /// The latest request's ID, which equals the task's index modulo the number of tasks.
    request_id: u64,
    key: u32,
    token: Option<u64>,
}

impl Driver {
    /// Spreads the workload's tasks evenly over `clients`.
    pub fn new(clients: Vec<RawClient>, workload: Workload, hold: Duration) -> Result<Self> {
        let poll = Poll::new()?;
        let registry = poll.registry();
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        registry.register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        let mut connections = Vec::new();
        for (index, stream) in clients.into_iter().map(RawClient::into_stream).enumerate() {
            stream.set_nonblocking(true)?;
            stream.set_nodelay(true)?;
            let mut stream = TcpStream::from_std(stream);
            let interest = Interest::READABLE | Interest::WRITABLE;
            registry.register(&mut stream, Token(index), interest)?;
            connections.push(Connection {
                stream,
                input: Vec::new(),
                output: Vec::new(),
            });
        }
        let schedule = match workload.order {
            KeyOrder::PerTask => Vec::new(),
            _ => workload.schedule(),
        };
        let task = |key: u32| Task {
            request_id: key.into(),
            key,
            token: None,
        };
        let name = |key| format!("{}/{key}", workload.prefix);
        let mut driver = Self {
            poll,
            timer,
            connections,
            dirty: Vec::new(),
            scratch: vec![0; READ_MAX],
            tasks: (0..workload.tasks as u32).map(task).collect(),
            names: (0..workload.keys).map(name).collect(),
            schedule: schedule.into_iter().cycle(),
            hold,
            holders: VecDeque::new(),
            checker: ExclusionChecker::new(workload.keys as usize),
            counts: Counts::default(),
            is_draining: false,
        };
        (0..workload.tasks).for_each(|task| driver.acquire(task));
        Ok(driver)
    }

    /// Runs for at least `duration` and `pairs_min` pairs. Fails on a safety violation, on any
    /// refusal other than Busy, or if no pair completes for the length of a lease.
    pub fn run_for(&mut self, duration: Duration, pairs_min: u64) -> Result<Counts> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let start = Instant::now();
        let mut progress = (0, start);
        while start.elapsed() < duration || self.counts.pairs < pairs_min {
            self.turn(&mut events)?;
            if self.counts.pairs > progress.0 {
                progress = (self.counts.pairs, Instant::now());
            } else if progress.1.elapsed() >= LEASE {
                return Err(format!("no pair completed in {LEASE:?}").into());
            }
        }
        Ok(std::mem::take(&mut self.counts))
    }

    /// Lets every task finish its pair, which leaves all keys free for the next run.
    pub fn drain(mut self) -> Result<()> {
        self.is_draining = true;
        self.run_for(Duration::ZERO, self.tasks.len() as u64)
            .map(drop)
    }

    fn turn(&mut self, events: &mut Events) -> Result<()> {
        self.end_holds()?;
        self.flush()?;
        match self.poll.poll(events, Some(LEASE)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
        for event in events.iter().filter(|event| event.token() != TIMER) {
            if event.is_readable() {
                self.read(event.token().0)?;
            }
            self.dirty.push(event.token().0);
            self.flush()?;
        }
        Ok(())
    }

    fn end_holds(&mut self) -> Result<()> {
        while let Some(&(until, task)) = self.holders.front() {
            let left = until.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                let once = Itimerspec {
                    it_interval: Timespec::default(),
                    it_value: left.try_into()?,
                };
                timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
                break;
            }
            self.holders.pop_front();
            self.release(task);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        for index in self.dirty.drain(..) {
            let Connection { stream, output, .. } = &mut self.connections[index];
            while !output.is_empty() {
                match stream.write(output) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    written => drop(output.drain(..written?)),
                }
            }
        }
        Ok(())
    }

    fn read(&mut self, index: usize) -> Result<()> {
        let connection = &mut self.connections[index];
        let mut input = std::mem::take(&mut connection.input);
        // A short read has emptied the socket.
        let mut received = READ_MAX;
        while received == READ_MAX {
            received = match connection.stream.read(&mut self.scratch) {
                Ok(0) => return Err("the server closed a connection".into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
                result => result?,
            };
            input.extend_from_slice(&self.scratch[..received]);
        }
        let mut used = 0;
        loop {
            match parse_reply(&input[used..]) {
                ParsedReply::Incomplete { .. } => break,
                ParsedReply::Malformed(error) => return Err(error.to_string().into()),
                ParsedReply::Frame { reply, consumed } => {
                    used += consumed;
                    self.on_reply(reply)?;
                }
            }
        }
        input.drain(..used);
        self.connections[index].input = input;
        Ok(())
    }

    fn on_reply(&mut self, reply: Reply) -> Result<()> {
        let Some(request_id) = reply.request_id() else {
            return Ok(());
        };
        let index = request_id as usize % self.tasks.len();
        let task = &mut self.tasks[index];
        match (reply, task.token) {
            _ if request_id != task.request_id => return Err(format!("stray {reply:?}").into()),
            (Reply::Acquired { token, .. }, None) => {
                task.token = Some(token);
                let checked = self.checker.granted(&[task.key], task.token);
                checked.map_err(|violation| violation.to_string())?;
                match self.hold.is_zero() {
                    true => self.release(index),
                    false => self.holders.push_back((Instant::now() + self.hold, index)),
                }
            }
            (Reply::Released { .. }, Some(_)) => {
                task.token = None;
                self.counts.pairs += 1;
                if !self.is_draining {
                    self.acquire(index);
                }
            }
            (Reply::Busy { .. }, _) => {
                self.counts.busy += 1;
                self.send(index);
            }
            _ => return Err(format!("unexpected {reply:?}").into()),
        }
        Ok(())
    }

    fn acquire(&mut self, task: usize) {
        self.tasks[task].key = self.schedule.next().unwrap_or(task as u32);
        self.send(task);
    }

    fn release(&mut self, task: usize) {
        self.checker.releasing(&[self.tasks[task].key]);
        self.send(task);
    }

    /// Queues a release if the task has a token, and otherwise an acquire.
    fn send(&mut self, index: usize) {
        let (stride, connection) = (self.tasks.len() as u64, index % self.connections.len());
        let task = &mut self.tasks[index];
        task.request_id += stride;
        let (request_id, key) = (task.request_id, self.names[task.key as usize].as_bytes());
        let lease_s = LEASE.as_secs() as u8;
        let request = match task.token {
            Some(token) => Request::Release {
                request_id,
                token,
                key,
            },
            None => Request::Acquire {
                request_id,
                wait_s: lease_s,
                lease_s,
                key,
            },
        };
        let output = &mut self.connections[connection].output;
        if output.is_empty() {
            self.dirty.push(connection);
        }
        request.encode(output);
    }
}
