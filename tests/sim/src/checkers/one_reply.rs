//! Each request gets at most one reply, even if that reply is `Indeterminate`.

use std::collections::BTreeMap;

use super::Check;
use crate::messages::Verdict;

#[derive(Debug, Default)]
pub struct OneReply {
    replied: BTreeMap<u64, Verdict>,
}

impl OneReply {
    pub fn replied(&mut self, request: u64, verdict: Verdict) -> Check {
        match self.replied.insert(request, verdict) {
            Some(before) => Err(format!(
                "request {request} got two replies: {before:?}, then {verdict:?}"
            )),
            None => Ok(()),
        }
    }
}
