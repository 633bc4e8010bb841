//! Every request gets a reply by its deadline (docs/reference/client-protocol.md, "Reply
//! deadlines").

use std::collections::BTreeMap;

use ticketing_core::locks::Waiter;
use ticketing_core::locks::limits::GRANT_REPLY_MS;

use super::Check;
use crate::host::SocketId;
use crate::messages::{Request, Verdict};

/// Allowance for the time a request and its reply spend in slow cross-core channels.
const CHANNEL_SLACK_MS: u64 = 300;
/// How much earlier than requested a version 3 acquire may time out: a new leader shortens waits by
/// 1 s, and the server replies slightly ahead of the deadline.
const EARLY_MS: u64 = 1_000 + 50;
/// Allowance for rounding and for a fast clock.
const DRIFT_MS: u64 = 10;

#[derive(Debug)]
struct Waiting {
    node: usize,
    socket: SocketId,
    arrived_ms: u64,
    limit_ms: u64,
    wait_ms: u64,
}

/// Tracks outstanding requests by request ID.
#[derive(Debug, Default)]
pub struct Deadlines {
    waiting: BTreeMap<u64, Waiting>,
}

impl Deadlines {
    pub fn arrived(&mut self, node: usize, socket: SocketId, request: &Request, now_ms: u64) {
        let (limit_ms, wait_ms) = match request.acquires().map(|(_, waiter)| waiter) {
            Some(waiter) if waiter.tries_once() => (4_500, 0),
            Some(Waiter::Anonymous { wait_s }) => {
                let wait_ms = u64::from(wait_s) * 1_000;
                (wait_ms, wait_ms.saturating_sub(EARLY_MS))
            }
            Some(Waiter::Owned { wait_ms, .. }) => {
                (u64::from(wait_ms) + GRANT_REPLY_MS, wait_ms.into())
            }
            None => (1_500, 0),
        };
        let waiting = Waiting {
            node,
            socket,
            arrived_ms: now_ms,
            limit_ms,
            wait_ms,
        };
        self.waiting.insert(request.id, waiting);
    }

    pub fn replied(
        &mut self,
        request: u64,
        verdict: Verdict,
        now_ms: u64,
        was_stalled: bool,
    ) -> Check {
        let Some(waiting) = self.waiting.remove(&request) else {
            return Ok(());
        };
        let took_ms = now_ms - waiting.arrived_ms;
        if !was_stalled && took_ms > waiting.limit_ms + CHANNEL_SLACK_MS {
            return Err(format!(
                "request {request} got {verdict:?} after {took_ms} ms; the deadline is {} ms",
                waiting.limit_ms
            ));
        }
        if verdict == Verdict::TimedOut && took_ms + DRIFT_MS < waiting.wait_ms {
            return Err(format!(
                "request {request} got {verdict:?} after only {took_ms} ms of a {} ms wait",
                waiting.wait_ms
            ));
        }
        Ok(())
    }

    pub fn disconnected(&mut self, socket: SocketId) {
        self.waiting.retain(|_, waiting| waiting.socket != socket);
    }

    pub fn ended(&mut self, node: usize) {
        self.waiting.retain(|_, waiting| waiting.node != node);
    }

    pub fn finish(&self) -> Check {
        match self.waiting.iter().next() {
            Some((request, waiting)) => {
                Err(format!("request {request} never got a reply: {waiting:?}"))
            }
            None => Ok(()),
        }
    }
}
