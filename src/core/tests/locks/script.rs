//! Scripts for the lock table. Each step is a command with its expected output.
//!
//! | step | effect |
//! |---|---|
//! | `acquire NAME[@KEY] WAIT_S [LEASE_S]` | client NAME acquires; the default lease is 100 s |
//! | `release NAME[@KEY] TOKEN` | client NAME releases |
//! | `share NAME[@KEY] LIMIT WAIT_MS` | a dismissible extended acquire; limit 0 is shared |
//! | `named NAME NUMBER [SEQUENCE]` | request NUMBER of the one named acquire, a dismissible watcher |
//! | `dismiss NAME[@KEY] TOKEN [MS]` | a release that dismisses waiters, and lasts for MS |
//! | `apply` | commits and applies the table's oldest proposal |
//! | `foreign grant`, `foreign release T`, `foreign expire T` | applies another leader's command |
//! | `gone NAME` | NAME disconnects |
//! | `undelivered NAME` | NAME's grant cannot be delivered |
//! | `now MS`, `at MS` | sets the clock; `at` also fires timers |
//! | `ready`, `stop`, `depose` | starts serving; starts a graceful shutdown; steps down |
//!
//! The output lists replies, then proposals. `a=A5` means that client `a` got Acquired with token
//! 5; the other letters are Released, NotFound, TimedOut, Busy, Indeterminate, and X for NotActive.
//! `[R5 G]` is a Release of token 5 paired with a Grant, and `[E5]` an Expire. Log indexes start at
//! 1. `Q2~900` is Queued with 2 waiters ahead and an estimated wait of 900 ms, and `D` is Dismissed.

use std::collections::{BTreeMap, VecDeque};

use ticketing_core::locks::{
    Applied, ClientId, Command, GrantRef, LockReply, LockState, LockTable, Origin, Outputs,
    Proposer, Sequence, TableLimits, Waiter, key_hash,
};

/// The table's clock reading when a script starts. It is long after the table became leader.
pub const START_MS: u64 = 1_000_000;

const SEED: u64 = 7;

/// A table, its log and its clock.
pub struct Runner {
    pub table: LockTable,
    now_ms: u64,
    next_index: u64,
    log: VecDeque<Vec<u8>>,
    names: Vec<String>,
    grants: BTreeMap<String, GrantRef>,
    gone: Vec<Origin>,
    out: Outputs,
}

impl Runner {
    /// Creates a runner whose lock table has been leader for long enough that wait timeouts are no
    /// longer shortened, as they are just after an election.
    pub fn new(limits: TableLimits) -> Self {
        let mut runner = Self::not_ready(limits);
        runner.table.set_ready(0);
        runner
    }

    /// Creates a runner whose lock table is not yet serving as leader.
    pub fn not_ready(limits: TableLimits) -> Self {
        Self {
            table: crate::checked_table(limits),
            now_ms: START_MS,
            next_index: 1,
            log: VecDeque::new(),
            names: Vec::new(),
            grants: BTreeMap::new(),
            gone: Vec::new(),
            out: Outputs::default(),
        }
    }

    /// Runs a script; `case` names it in a failure.
    pub fn run(&mut self, case: &str, script: &[(&str, &str)]) {
        for (number, (step, expected)) in script.iter().enumerate() {
            let actual = self.step(step);
            assert_eq!(actual, *expected, "{case}: step {number}: {step}");
        }
    }

    /// Runs one step and returns its output.
    pub fn step(&mut self, step: &str) -> String {
        let words: Vec<&str> = step.split_whitespace().collect();
        let mut applied = String::new();
        match words[..] {
            ["acquire", client, wait_s] => self.acquire(client, wait_s, "100"),
            ["acquire", client, wait_s, lease_s] => self.acquire(client, wait_s, lease_s),
            ["share", client, limit, wait_ms] => {
                let (origin, key) = self.client(client);
                let waiter = Waiter::Owned {
                    attempt: crate::attempt(crate::request_id(origin), 1),
                    sequence: None,
                    wait_ms: number(wait_ms) as u32,
                };
                let mut request =
                    crate::acquire(origin, self.now_ms, hash(&key), &key, waiter, 100);
                request.sharing = crate::sharing(&[number(limit) as u32], true);
                self.table.execute(self.now_ms, &request, &mut self.out);
            }
            ["named", client, request, ref sequence @ ..] => {
                let (origin, key) = self.client(client);
                let (sender, request) = (crate::request_id(origin), number(request) as u32);
                let waiter = Waiter::Owned {
                    attempt: crate::named(ClientId([1; 16]), sender, (request - 1) << 12 | 1),
                    sequence: sequence.first().map(|it| Sequence {
                        term: 0,
                        arrival: number(it),
                    }),
                    wait_ms: 255_000,
                };
                let mut request =
                    crate::acquire(origin, self.now_ms, hash(&key), &key, waiter, 100);
                (
                    request.sharing.dismissible,
                    request.sharing.watches_position,
                ) = (true, true);
                self.table.execute(self.now_ms, &request, &mut self.out);
            }
            [verb @ ("release" | "dismiss"), client, token, ref ms @ ..] => {
                let (origin, key) = self.client(client);
                let (now_ms, token, hash) = (self.now_ms, number(token), hash(&key));
                let mut request = crate::release(origin, now_ms, hash, &key, token);
                let dismissal = crate::dismissal(0, ms.first().map_or(0, |it| number(it) as u16));
                request.dismissal = (verb == "dismiss").then(|| dismissal.into());
                self.table.execute(now_ms, &request, &mut self.out);
            }
            ["apply"] => {
                let payload = self
                    .log
                    .pop_front()
                    .expect("`apply` needs a pending proposal");
                let command = Command::decode(&payload).expect("the proposal should decode");
                self.apply(command, Proposer::Own);
            }
            ["foreign", "grant"] => {
                applied = self.foreign(Command::Grant {
                    key: b"k",
                    lease_ms: 100_000,
                    attempt: None,
                    max_holders: Default::default(),
                    credential: 0,
                });
            }
            ["foreign", "release", token] => {
                applied = self.foreign(Command::Release {
                    key: b"k",
                    token: number(token),
                });
            }
            ["foreign", "expire", token] => {
                applied = self.foreign(Command::Expire {
                    key: b"k",
                    token: number(token),
                });
            }
            ["gone", client] => {
                let (origin, _) = self.client(client);
                if !self.table.disconnect(self.now_ms, origin) {
                    self.gone.push(origin);
                }
            }
            ["undelivered", client] => {
                let grant = self.grants[client];
                self.table.undelivered(self.now_ms, grant, &mut self.out);
            }
            ["now", ms] => self.now_ms = START_MS + number(ms),
            ["at", ms] => {
                self.now_ms = START_MS + number(ms);
                self.table.advance(self.now_ms, &mut self.out);
            }
            ["ready"] => self.table.set_ready(self.now_ms),
            ["depose"] => self.table.step_down(self.now_ms, &mut self.out),
            ["stop"] => self.table.stop_acquires(self.now_ms, &mut self.out),
            _ => panic!("unknown step {step}"),
        }
        if matches!(words[0], "acquire" | "share") {
            let replies = &mut self.out.replies;
            replies.retain(|(_, reply)| !matches!(reply, LockReply::Queued { .. }));
        }
        self.drain(applied)
    }

    /// Describes the state of the key `k`.
    pub fn state(&self) -> String {
        let Some(lock) = self.table.lock(self.now_ms, hash(b"k"), b"k") else {
            return "free".into();
        };
        let token = lock
            .token
            .map(|token| format!(" {token}"))
            .unwrap_or_default();
        let state = match lock.state {
            LockState::Granting => "granting",
            LockState::Held => "held",
            LockState::Releasing { next: true } => "releasing to next",
            LockState::Releasing { next: false } => "releasing",
            LockState::Expiring { next: true } => "expiring to next",
            LockState::Expiring { next: false } => "expiring",
        };
        format!("{state}{token}, waiters {}", lock.waiters)
    }

    fn acquire(&mut self, client: &str, wait_s: &str, lease_s: &str) {
        let (origin, key) = self.client(client);
        let (wait_s, lease_s) = (number(wait_s) as u8, number(lease_s) as u8);
        let now_ms = self.now_ms;
        let out = &mut self.out;
        let request = crate::acquire(origin, now_ms, hash(&key), &key, wait_s, lease_s);
        self.table.execute(now_ms, &request, out);
    }

    fn apply(&mut self, command: Command<'_>, proposer: Proposer) -> Applied {
        let hash = hash(command.key());
        let index = self.next_index;
        self.next_index += 1;
        self.table
            .apply(self.now_ms, index, hash, command, proposer, &mut self.out)
    }

    fn foreign(&mut self, command: Command<'_>) -> String {
        format!("{:?}", self.apply(command, Proposer::Foreign))
    }

    /// Parses `NAME[@KEY]` into an origin and a key.
    fn client(&mut self, client: &str) -> (Origin, Vec<u8>) {
        let (name, key) = client.split_once('@').unwrap_or((client, "k"));
        let index = self
            .names
            .iter()
            .position(|known| known == name)
            .unwrap_or_else(|| {
                self.names.push(name.into());
                self.names.len() - 1
            });
        let origin = crate::origin(index as u64 + 1);
        (origin, key.as_bytes().to_vec())
    }

    fn drain(&mut self, applied: String) -> String {
        let mut words = Vec::new();
        if !applied.is_empty() {
            words.push(applied);
        }
        crate::return_undelivered(&mut self.table, &mut self.out, |it| self.gone.contains(&it));
        for (origin, reply) in self.out.replies.drain(..) {
            let name = &self.names[crate::request_id(origin) as usize - 1];
            let reply = match reply {
                LockReply::Acquired { token, grant, .. } => {
                    assert_eq!(grant.token(), token);
                    self.grants.insert(name.clone(), grant);
                    format!("A{token}")
                }
                LockReply::Queued { position, .. } => match position.wait_ms {
                    Some(wait_ms) => format!("Q{}~{wait_ms}", position.ahead),
                    None => format!("Q{}", position.ahead),
                },
                LockReply::Dismissed { .. } => "D".into(),
                LockReply::Stale => "S".into(),
                LockReply::Released => "R".into(),
                LockReply::NotFound => "N".into(),
                LockReply::TimedOut => "T".into(),
                LockReply::Busy(_) => "B".into(),
                LockReply::Indeterminate => "I".into(),
                LockReply::NotActive | LockReply::Moved(_) => "X".into(),
                LockReply::GroupMismatch => "M".into(),
            };
            words.push(format!("{name}={reply}"));
        }
        for unit in crate::handoffs(&self.out.proposals) {
            let commands: Vec<String> = unit
                .into_iter()
                .map(|payload| {
                    self.log.push_back(payload.to_vec());
                    match Command::decode(payload).expect("the proposal should decode") {
                        Command::Grant { .. } => "G".into(),
                        Command::Release { token, .. } => format!("R{token}"),
                        Command::Expire { token, .. } => format!("E{token}"),
                        set => panic!("unexpected key set command: {set:?}"),
                    }
                })
                .collect();
            words.push(format!("[{}]", commands.join(" ")));
        }
        self.out.clear();
        words.join(" ")
    }
}

fn hash(key: &[u8]) -> u64 {
    key_hash(SEED, key)
}

fn number(word: &str) -> u64 {
    word.parse().expect("a number")
}

/// Runs a script on a new table with default limits.
pub fn run(script: &[(&str, &str)]) -> Runner {
    let mut runner = Runner::new(TableLimits::default());
    runner.run("script", script);
    runner
}
