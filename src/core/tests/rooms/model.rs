//! Compares every reply with that of a reference model, which keeps a plain list of visitors.

use super::*;

const SCRIPT: IpAddr = ipv4(1);

#[derive(Clone, Copy)]
enum Visitor {
    Waiting { present_until_ms: u64 },
    Called { ends_s: u32 },
}

struct Model {
    now_ms: u64,
    settings: Settings,
    visitors: Vec<Visitor>,
    /// In 60,000ths of a call.
    credit: u64,
    /// How much of its burst the script has used, in thousandths of a number.
    script_debt: u64,
    /// The time of each join of a quiet room that is not exempt, and whether it was the script's.
    quiet_joins: Vec<(u64, bool)>,
    /// While the room is busy, the debt for the script's last quiet joins.
    quiet_debt: Option<u64>,
    /// The tokens earned since the room became busy.
    earned: u64,
    /// The calls that will earn tokens.
    calls_owed: u64,
    generation: u32,
}

impl Model {
    fn is_present(&self, at: usize) -> bool {
        matches!(self.visitors[at], Visitor::Waiting { present_until_ms } if present_until_ms > self.now_ms)
    }

    fn present_before(&self, at: usize) -> usize {
        (0..at).filter(|&it| self.is_present(it)).count()
    }

    fn elapse(&mut self, ms: u64) {
        let rate = u64::from(self.settings.rate_per_min);
        self.now_ms += ms;
        self.credit = (self.credit + ms * rate).min(2_000 * rate + 59_999);
    }

    fn moved(&mut self, numbers: u64) {
        let earned = numbers * u64::from(self.settings.network_share_per_mille);
        self.script_debt = self.script_debt.saturating_sub(earned);
        self.earned += earned;
    }

    fn end_sessions(&mut self) {
        self.generation += 1;
        for visitor in &mut self.visitors {
            if let Visitor::Called { ends_s } = visitor {
                *ends_s = 0;
            }
        }
    }

    fn open_if_due(&mut self) {
        if self.settings.is_scheduled && self.settings.opens_at_unix_ms <= self.now_ms {
            self.settings.is_scheduled = false;
            self.end_sessions();
        }
    }

    fn call(&mut self) {
        self.open_if_due();
        if !self.settings.allows_calls() {
            return;
        }
        for at in 0..self.visitors.len() {
            if self.credit >= 60_000 && self.is_present(at) {
                self.credit -= 60_000;
                self.moved(self.calls_owed.min(1));
                self.calls_owed = self.calls_owed.saturating_sub(1);
                self.visitors[at] = Visitor::Called {
                    ends_s: self.now_ms.div_ceil(1_000) as u32 + self.settings.session_s,
                };
            }
        }
    }

    fn outage(&mut self, ms: u64, is_leader_change: bool) {
        for visitor in &mut self.visitors {
            if let Visitor::Waiting { present_until_ms } = visitor
                && *present_until_ms > self.now_ms
            {
                *present_until_ms = self.now_ms + ms + 90_000;
            }
        }
        if is_leader_change {
            (self.script_debt, self.quiet_joins, self.quiet_debt) = Default::default();
            let is_uncalled = |it: &&Visitor| matches!(it, Visitor::Waiting { .. });
            self.calls_owed = self.visitors.iter().filter(is_uncalled).count() as u64;
        }
        self.credit *= u64::from(!is_leader_change);
        self.elapse(ms);
        self.call();
    }

    /// Returns the last visitor's reply.
    fn join(&mut self, visitors: usize, is_script: bool) -> RoomReply {
        if self.settings.closed_by.is_some() {
            return RoomReply::Closed;
        }
        let visitor = Visitor::Waiting {
            present_until_ms: self.now_ms + 10_000,
        };
        let ahead = self.present_before(self.visitors.len());
        for ahead in ahead..ahead + visitors {
            if !self.takes_number(ahead, is_script) {
                return RoomReply::Limited;
            }
        }
        self.visitors.extend(vec![visitor; visitors]);
        self.call();
        self.reply(self.visitors.len() - 1)
    }

    fn is_quiet(&self, ahead: usize) -> bool {
        let lacking = ((ahead as u64 + 1) * 60_000).saturating_sub(self.credit);
        self.settings.allows_calls() && lacking / u64::from(self.settings.rate_per_min) < 5_000
    }

    /// Whether the leader may hold the script's next join. The tests in `cheaters` cover that.
    fn may_hold_script(&self) -> bool {
        let recent = self
            .quiet_joins
            .iter()
            .filter(|(at_ms, is_script)| *is_script && self.now_ms - at_ms < 10_000);
        recent.count() >= 5 && self.is_quiet(self.present_before(self.visitors.len()))
    }

    fn takes_number(&mut self, ahead: usize, is_script: bool) -> bool {
        let is_exempt = self.settings.network_share_per_mille == 0
            || is_script && !self.settings.exempt_networks.is_empty();
        if self.is_quiet(ahead) {
            self.quiet_debt = None;
            self.quiet_joins
                .extend((!is_exempt).then_some((self.now_ms, is_script)));
            return true;
        }
        let quiet_debt = *self.quiet_debt.get_or_insert_with(|| {
            self.earned = 0;
            let latest = self.quiet_joins.iter().rev().take(512);
            let own = latest.filter(|it| it.1 && self.now_ms - it.0 < 10_000);
            1_000 * own.count().min(20) as u64
        });
        if self.earned >= 20_000 {
            self.quiet_joins.clear();
        }
        if is_script && !is_exempt {
            let debt = self.script_debt.max(quiet_debt.saturating_sub(self.earned)) + 1_000;
            if debt > 1_000 * (5 + ahead as u64 / 100).min(20) {
                return false;
            }
            self.script_debt = debt;
        }
        self.calls_owed += 1;
        self.moved(1);
        true
    }

    fn poll(&mut self, at: usize) -> RoomReply {
        if let Some(Visitor::Waiting { present_until_ms }) = self.visitors.get_mut(at) {
            *present_until_ms = self.now_ms + 90_000;
        }
        self.call();
        self.reply(at)
    }

    fn reply(&self, at: usize) -> RoomReply {
        let number = at as u64 + 1;
        match self.visitors.get(at) {
            Some(Visitor::Waiting { .. }) => waiting(number, self.present_before(at) as u32),
            Some(&Visitor::Called { ends_s }) if u64::from(ends_s) * 1_000 > self.now_ms => {
                RoomReply::Called {
                    number,
                    ends_s,
                    generation: self.generation,
                    delay_ms: 0,
                }
            }
            _ => RoomReply::Expired,
        }
    }
}

#[test]
fn random_sales_match_the_reference_model() {
    compare_sales(0..10);
}

#[test]
#[ignore = "slow: make slow-tests"]
fn more_random_sales_match_the_reference_model() {
    compare_sales(10..60);
}

fn compare_sales(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut cluster = Cluster::new(Settings::new(60));
        let mut model = Model {
            now_ms: 0,
            settings: Settings::new(60),
            visitors: Vec::new(),
            credit: u32::MAX.into(),
            script_debt: 0,
            quiet_joins: Vec::new(),
            quiet_debt: None,
            earned: 0,
            calls_owed: 0,
            generation: 0,
        };
        for step in 0..600 {
            disturb(&mut rng, &mut cluster, &mut model);
            for _ in 0..if rng.u8(..100) == 0 { 150 } else { 1 } {
                cluster.run(500);
                model.elapse(500);
                model.call();
            }
            for _ in 0..rng.u8(..6) {
                let (mut actual, expected) = if rng.u8(..4) == 0 {
                    let visitors = if rng.u8(..60) == 0 {
                        rng.usize(1..1_500)
                    } else {
                        1
                    };
                    (
                        cluster.join(visitors).pop().unwrap().unwrap(),
                        model.join(visitors, false),
                    )
                } else if rng.u8(..4) == 0 && !model.may_hold_script() {
                    (cluster.call(join_from(SCRIPT)), model.join(1, true))
                } else {
                    let at = rng.usize(..=model.visitors.len());
                    (cluster.poll(at as u64 + 1), model.poll(at))
                };
                if let RoomReply::Called { delay_ms, .. } = &mut actual {
                    assert!(std::mem::take(delay_ms) <= 20_000);
                }
                assert_eq!(actual, expected, "seed {seed}, step {step}");
            }
            let present = model.present_before(model.visitors.len());
            assert_eq!(
                cluster.activity().waiting,
                present as u64,
                "seed {seed}, step {step}"
            );
        }
    }
}

fn disturb(rng: &mut fastrand::Rng, cluster: &mut Cluster, model: &mut Model) {
    match rng.u8(..200) {
        kind @ 0..2 => {
            let (ms, is_leader_change) = (500 * rng.u64(7..300), kind == 0);
            // Let a sweep log the latest changes of presence, which a failover would otherwise lose.
            cluster.run(500);
            model.elapse(500);
            model.call();
            if is_leader_change {
                cluster.fail_over();
            }
            cluster.skip(ms);
            cluster.call(RoomRequest::Heartbeat);
            model.outage(ms, is_leader_change);
        }
        2..12 => {
            // The restart sets the follower's room clock back, and the next command corrects it.
            cluster.restart_follower_from_snapshot();
            let change = Change {
                rate_per_min: rng.choice([1, 25, 60, 700, 60_000]),
                session_s: Some(rng.u32(1..60)),
                opens_at_unix_ms: Some((model.now_ms + rng.u64(..20_000)).saturating_sub(15_000)),
                is_paused: Some(rng.u8(..5) == 0),
                is_closed: Some(rng.u8(..8) == 0),
                network_share_per_mille: rng.choice([0, 1, 10, 10, 200]),
                exempt_networks: Some(Vec::from_iter((rng.u8(..6) == 0).then(|| SCRIPT.into()))),
                ..Change::default()
            };
            model.elapse(0);
            model.settings = model.settings.with(&change, model.now_ms, 0);
            model.open_if_due();
            cluster.change(change);
        }
        12 => {
            cluster
                .leader
                .end_sessions(ROOM, Voids::AllPasses, (), &mut cluster.out);
            cluster.only_reply().unwrap();
            model.end_sessions();
        }
        _ => {}
    }
}
