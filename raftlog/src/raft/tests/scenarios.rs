//! Runs the text scenarios in `tests/raft`.
//!
//! A scenario has one command per line; `#` starts a comment. Nodes are `a`, `b`, and so on.
//! Messages are delivered and time passes only on command.
//!
//! | command | effect |
//! |---|---|
//! | `nodes 3 learners 1` | create voters `a` to `c`, then learners, with empty logs |
//! | `timing heartbeat 50 election 500 hung 1000` | set timeouts in ms, before `nodes` |
//! | `broken-by VotesTwice` | the scenario must fail with this injected bug |
//! | `new d` | start a node without a configuration |
//! | `history a term 3 log 1 1 2` | restart `a` with entries of these terms |
//! | `elect a` | make `a` the leader |
//! | `tick a 100` | advance one clock |
//! | `run 100` | advance all clocks and deliver all messages |
//! | `settle [except append]` | deliver messages until none are left |
//! | `deliver a>b [append]`, `drop a>b [append]` | deliver or drop the messages on one link |
//! | `partition a b`, `isolate a`, `heal` | block or restore links |
//! | `stall-disk a`, `persist a`, `resume-disk a` | pause, flush once, or resume writes |
//! | `evict a` | drop the persisted entries from memory; a read then waits like a write, and gets 4 |
//! | `crash a`, `start a` | crash (losing unpersisted state) or restart |
//! | `tear a 1`, `accept-data-loss a` | restart with a torn tail, losing 1 persisted entry; give it up. The index ceiling is 10 past the old end |
//! | `propose a 3`, `read-index a` | client requests |
//! | `transfer a [b]`, `transfer-for-shutdown a` | leadership transfer |
//! | `add-learner a d`, `remove-learner a d`, `replace a 0 a d` | membership change via `a` |
//! | `compact a keep 2` | snapshot at the commit index, keeping 2 entries |
//! | `fit-to-lead a`, `disk-space a no` | set the status that `a` reports |
//! | `quarantine a yes` | start or end the quarantine of `a` |
//! | `lost a b`, `refused a b`, `connected a b` | events on the connection from `a` to `b` |
//! | `clear-outputs` | discard the recorded outputs |
//! | `expect a leads`, `follows`, `candidate`, `pre-candidate` | check the role |
//! | `expect a follows b`, `expect a follows none` | check the leader known to `a` |
//! | `expect no leader`, `expect b c lead` | no node leads, or one of these does |
//! | `expect a term 2`, `commit 3`, `last 4`, `persisted 4`, `base 2` | check a number |
//! | `expect a log 1 1 2` | check the entries' terms |
//! | `expect a voters a b d`, `expect a learners d` | check the configuration |
//! | `expect a>b [no] append` | check in-flight messages |
//! | `expect a output X Y`, `expect a no-output X` | check for an output containing these words |

use std::path::{Path, PathBuf};

use super::SAFETY_BUGS;
use super::network::{Envelope, Net, node_id};
use crate::raft::{Body, Change, Config, Input, Role, Slot};
use crate::{NodeId, bug};

struct Script {
    net: Net,
}

fn scripts() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/raft");
    let mut scripts: Vec<PathBuf> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    scripts.sort();
    assert!(
        scripts.len() >= 12,
        "expected at least 12 scenarios in tests/raft"
    );
    scripts
}

/// Runs a scenario. An error includes the failing line.
fn run(path: &Path) -> Result<(), String> {
    let text = std::fs::read_to_string(path).unwrap();
    assert!(
        text.starts_with("# Why: "),
        "{} must start with a `# Why:` comment",
        path.display()
    );
    let mut script = Script {
        net: Net::new(3, 0),
    };
    for (number, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        if words.is_empty() {
            continue;
        }
        let at = format!("{}:{}: {line}", path.display(), number + 1);
        let call = std::panic::AssertUnwindSafe(|| script.command(&words));
        match std::panic::catch_unwind(call) {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => return Err(format!("{at}: {reason}")),
            Err(_) => return Err(format!("{at}: panicked (see the message above)")),
        }
    }
    Ok(())
}

#[test]
fn all_scenarios_pass() {
    let failed: Vec<String> = scripts()
        .iter()
        .filter_map(|path| run(path).err())
        .collect();
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// Each scenario must fail with the bugs named in its `broken-by` lines.
#[test]
fn scenarios_detect_injected_bugs() {
    let bugs = [
        &SAFETY_BUGS[..],
        &[
            bug::FixedTimeouts,
            bug::MajorityBootstraps,
            bug::VouchesForTornTail,
            bug::CountsExcludedVoters,
        ],
    ]
    .concat();
    let mut uncovered = bugs.clone();
    for path in scripts() {
        let text = std::fs::read_to_string(&path).unwrap();
        for name in text.lines().filter_map(|l| l.strip_prefix("broken-by ")) {
            let bug = bugs.iter().find(|bug| format!("{bug:?}") == name.trim());
            let bug = bug.unwrap_or_else(|| panic!("unknown bug {name}"));
            bug.inject();
            let outcome = run(&path);
            assert!(
                outcome.is_err(),
                "{} should fail with the injected bug {name}",
                path.display()
            );
            uncovered.retain(|other| other != bug);
        }
    }
    assert_eq!(uncovered, [], "every injected bug needs a scenario");
}

fn node(word: &str) -> Result<NodeId, String> {
    match word.as_bytes() {
        [letter @ b'a'..=b'z'] => Ok(node_id(letter - b'a' + 1)),
        _ => Err(format!("invalid node name `{word}`")),
    }
}

fn number(word: &str) -> Result<u64, String> {
    word.parse().map_err(|_| format!("invalid number `{word}`"))
}

fn numbers(words: &[&str]) -> Result<Vec<u64>, String> {
    words.iter().map(|word| number(word)).collect()
}

fn nodes(words: &[&str]) -> Result<Vec<NodeId>, String> {
    words.iter().map(|word| node(word)).collect()
}

fn link(word: &str) -> Result<(NodeId, NodeId), String> {
    let (from, to) = word.split_once('>').ok_or("expected a link such as a>b")?;
    Ok((node(from)?, node(to)?))
}

fn kind(envelope: &Envelope) -> &'static str {
    match envelope.message.body {
        Body::PreVote { .. } => "pre-vote",
        Body::PreVoteReply { .. } => "pre-vote-reply",
        Body::Vote { .. } => "vote",
        Body::VoteReply { .. } => "vote-reply",
        Body::Append { .. } => "append",
        Body::Matched { .. } => "matched",
        Body::Conflict { .. } => "conflict",
        Body::NeedsSnapshot => "needs-snapshot",
        Body::Heartbeat { .. } => "heartbeat",
        Body::HeartbeatReply { .. } => "heartbeat-reply",
        Body::SnapshotChunk { .. } => "chunk",
        Body::SnapshotReply { .. } => "chunk-reply",
        Body::LastIndex { .. } => "last-index",
        Body::Exclusion(_) => "exclusion",
        Body::DiskProbe { .. } => "disk-probe",
        Body::DiskProbeReply { .. } => "disk-probe-reply",
        Body::TimeoutNow => "timeout-now",
        Body::LeaderProbe => "leader-probe",
        Body::NotLeading => "not-leading",
        Body::StaleTerm => "stale-term",
    }
}

impl Script {
    fn command(&mut self, words: &[&str]) -> Result<(), String> {
        let net = &mut self.net;
        match words {
            ["broken-by", _] => {}
            [
                "timing",
                "heartbeat",
                heartbeat,
                "election",
                election,
                "hung",
                hung,
            ] => {
                net.timing.heartbeat_ms = number(heartbeat)?;
                net.timing.election_ms = number(election)?;
                net.timing.disk_hung_ms = number(hung)?;
            }
            ["nodes", voters] => self.create_cluster(number(voters)?, 0)?,
            ["nodes", voters, "learners", learners] => {
                self.create_cluster(number(voters)?, number(learners)?)?;
            }
            ["new", name] => net.add(node(name)?, Config::unknown()),
            ["history", name, "term", term, "log", terms @ ..] => {
                let id = node(name)?;
                net.write_log(id, &numbers(terms)?, number(term)?);
                net.start(id);
            }
            ["quarantine", name, active] => {
                let active = *active == "yes";
                net.step(node(name)?, Input::Quarantine { active });
            }
            ["elect", name] => net.elect(node(name)?),
            ["tick", name, ms] => net.tick(node(name)?, number(ms)?),
            ["run", ms] => net.run(number(ms)?),
            ["settle"] => net.settle(),
            ["settle", "except", skipped] => {
                while net.deliver_one(|envelope| kind(envelope) != *skipped) {}
            }
            ["deliver", on, rest @ ..] => {
                let (from, to) = link(on)?;
                // Deliver only the messages already queued, not any that these deliveries trigger.
                let of = |e: &&Envelope| {
                    let wanted = rest.is_empty() || rest[0] == kind(e);
                    (e.from, e.to) == (from, to) && wanted
                };
                let count = net.queue.iter().filter(of).count();
                for _ in 0..count {
                    net.deliver_one(|envelope| of(&envelope));
                }
                return (count > 0)
                    .then_some(())
                    .ok_or("no matching message in flight".to_owned());
            }
            ["drop", on, rest @ ..] => {
                let (from, to) = link(on)?;
                let before = net.queue.len();
                net.queue.retain(|e| {
                    let wanted = rest.is_empty() || rest[0] == kind(e);
                    (e.from, e.to) != (from, to) || !wanted
                });
                let dropped = net.queue.len() < before;
                return dropped
                    .then_some(())
                    .ok_or("no matching message in flight".to_owned());
            }
            ["partition", a, b] => net.partition(node(a)?, node(b)?),
            ["isolate", name] => net.isolate(node(name)?),
            ["heal"] => net.blocked_links.clear(),
            ["stall-disk", name] => net.node_mut(node(name)?).disk_stalled = true,
            ["persist", name] => net.persist(node(name)?),
            ["resume-disk", name] => {
                net.node_mut(node(name)?).disk_stalled = false;
                net.persist(node(name)?);
            }
            ["evict", name] => net.evict(node(name)?),
            ["crash", name] => net.crash(node(name)?),
            ["start", name] => net.start(node(name)?),
            ["tear", name, count] => net.tear(node(name)?, number(count)?),
            ["accept-data-loss", name] => net.step(node(name)?, Input::AcceptDataLoss),
            ["propose", name, count] => {
                let count = u32::try_from(number(count)?).map_err(|e| e.to_string())?;
                net.propose(node(name)?, count);
            }
            ["read-index", name] => net.read_index(node(name)?),
            ["transfer-for-shutdown", name] => net.step(node(name)?, Input::TransferForShutdown),
            ["transfer", name] => net.step(node(name)?, Input::Transfer { to: None }),
            ["transfer", name, to] => {
                let to = Some(node(to)?);
                net.step(node(name)?, Input::Transfer { to });
            }
            ["add-learner", name, new] => {
                let change = Change::AddLearner { node: node(new)? };
                net.change(node(name)?, change);
            }
            ["remove-learner", name, old] => {
                let change = Change::RemoveLearner { node: node(old)? };
                net.change(node(name)?, change);
            }
            ["replace", name, slot, old, new] => {
                let slot = Slot(slot.parse().map_err(|_| "invalid slot")?);
                let (old, new) = (node(old)?, node(new)?);
                net.change(node(name)?, Change::Replace { slot, old, new });
            }
            ["compact", name, "keep", keep] => net.compact(node(name)?, number(keep)?),
            ["fit-to-lead", name] => net.step(node(name)?, Input::FitToLead { fit: true }),
            ["penalty", name, peer, penalty] => {
                let (peer, penalty) = (node(peer)?, number(penalty)? as u8);
                net.step(node(name)?, Input::Penalty { peer, penalty });
            }
            ["disk-space", name, has] => {
                let has_space = *has == "yes";
                net.step(node(name)?, Input::DiskSpace { has_space });
            }
            ["lost", name, peer] => {
                let peer = node(peer)?;
                net.step(node(name)?, Input::PeerLost { peer });
            }
            ["refused", name, peer] => {
                let peer = node(peer)?;
                net.step(node(name)?, Input::PeerRefused { peer });
            }
            ["connected", name, peer] => {
                let peer = node(peer)?;
                net.step(node(name)?, Input::PeerConnected { peer });
            }
            ["clear-outputs"] => net.nodes.iter_mut().for_each(|node| node.outputs.clear()),
            ["expect", property @ ..] => return self.expect(property),
            _ => return Err("unknown command".to_owned()),
        }
        Ok(())
    }

    fn create_cluster(&mut self, voters: u64, learners: u64) -> Result<(), String> {
        let count = |n: u64| u8::try_from(n).map_err(|e| e.to_string());
        let timing = self.net.timing;
        self.net = Net::new(count(voters)?, count(learners)?);
        self.net.timing = timing;
        for id in self
            .net
            .nodes
            .iter()
            .map(|node| node.id)
            .collect::<Vec<_>>()
        {
            self.net.start(id);
        }
        Ok(())
    }

    fn expect(&self, words: &[&str]) -> Result<(), String> {
        let net = &self.net;
        let found = match words {
            ["no", "leader"] => return equal(&net.leader(), &None),
            [among @ .., "lead"] => {
                let leader = net.leader().ok_or("there is no leader")?;
                let fits = nodes(among)?.contains(&leader);
                return fits.then_some(()).ok_or(format!("the leader is {leader}"));
            }
            [on, rest @ ..] if on.contains('>') => {
                let (from, to) = link(on)?;
                let wanted = rest.last().copied().unwrap_or_default();
                let of = |e: &Envelope| (e.from, e.to) == (from, to) && kind(e) == wanted;
                return equal(&net.queue.iter().any(of), &(rest.len() == 1));
            }
            [name, "output", text @ ..] => return equal(&self.has_output(name, text)?, &true),
            [name, "no-output", text @ ..] => return equal(&self.has_output(name, text)?, &false),
            [name, "follows", "none"] => return equal(&net.core(node(name)?).leader(), &None),
            [name, "follows", leader] => {
                return equal(&net.core(node(name)?).leader(), &Some(node(leader)?));
            }
            [name, "log", terms @ ..] => {
                let entries = &net.node(node(name)?).log.entries;
                let found: Vec<u64> = entries.iter().map(|entry| entry.term.0).collect();
                return equal(&found, &numbers(terms)?);
            }
            [name, "voters", voters @ ..] => {
                let config = net.core(node(name)?).config().config;
                return equal(&config.voters(), &&nodes(voters)?[..]);
            }
            [name, "learners", learners @ ..] => {
                let config = net.core(node(name)?).config().config;
                return equal(&config.learners(), &&nodes(learners)?[..]);
            }
            [name, role] => {
                let role = match *role {
                    "leads" => Role::Leader,
                    "follows" => Role::Follower,
                    "candidate" => Role::Candidate,
                    "pre-candidate" => Role::PreCandidate,
                    _ => return Err(format!("unknown role `{role}`")),
                };
                return equal(&net.core(node(name)?).role(), &role);
            }
            [name, property, value] => {
                let core = net.core(node(name)?);
                let found = match *property {
                    "term" => core.term().0,
                    "commit" => core.commit().0,
                    "last" => core.last_index().0,
                    "persisted" => core.persisted().0,
                    "base" => net.node(node(name)?).log.base.index.0,
                    _ => return Err(format!("unknown node property `{property}`")),
                };
                (found, number(value)?)
            }
            _ => return Err("unknown expectation".to_owned()),
        };
        equal(&found.0, &found.1)
    }

    fn has_output(&self, name: &str, words: &[&str]) -> Result<bool, String> {
        let outputs = &self.net.node(node(name)?).outputs;
        let mut texts = outputs.iter().map(|output| format!("{output:?}"));
        Ok(texts.any(|text| {
            let mut parts = text.split(|c: char| !c.is_alphanumeric());
            words.iter().all(|word| parts.any(|part| part == *word))
        }))
    }
}

fn equal<T: PartialEq + std::fmt::Debug>(found: &T, expected: &T) -> Result<(), String> {
    match found == expected {
        true => Ok(()),
        false => Err(format!("found {found:?}")),
    }
}
