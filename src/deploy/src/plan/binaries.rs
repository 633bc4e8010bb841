//! Decides which bytes may run on the operator's machine, or be copied to a host.
//!
//! A host may be compromised, so the name of a version only says which binary is needed. Its bytes come from the
//! operator, or from a host if they have the SHA-256 that the state directory recorded when an operator supplied them.
//! The hosts' records do not cover these checksums, so a copy of the directory that lacks one is still current.

use super::{Host, Planner};
use crate::goal::Supplied;
use crate::state::CHECKSUMS_DIR;
use crate::step::{Change, Source};
use crate::{Result, bail};

impl<'a> Planner<'a> {
    /// Where to get a trusted copy of this version. The error asks the operator for one.
    pub(super) fn source(&self, version: &str) -> Result<Source> {
        if self.supplied(version).is_some() {
            return Ok(Source::Operator);
        }
        let remedy = "rerun the command with BINARY=FILE, naming the release archive, package or \
                      binary that was installed. Do not take it from a host that you cannot trust";
        let Some(sha256) = self.state.checksum(version) else {
            bail!(
                "the binary {version} is needed, but the state directory has no checksum with which \
                 to verify a host's copy; {remedy}"
            );
        };
        let mut holders = Vec::from_iter(self.hosts.keys().copied());
        holders.retain(|&target| {
            (self.host(target)).is_some_and(|host| host.versions.contains(version))
        });
        if holders.is_empty() {
            bail!("no reachable host has the binary {version}; {remedy}");
        }
        let sha256 = sha256.to_owned();
        Ok(Source::Hosts { holders, sha256 })
    }

    /// The binary that the operator has named with `BINARY=`, which must not be ignored.
    pub(super) fn named_version(&self) -> Option<&'a str> {
        let binary = self.goal.binary.as_ref()?;
        (!binary.is_default).then_some(&binary.version)
    }

    /// Records the checksum of this version if it is the operator's, so that later runs can copy it between hosts.
    pub(super) fn record_checksum(&mut self, version: &str) {
        if let Some(Supplied { sha256, .. }) = self.supplied(version) {
            self.save(format!("{CHECKSUMS_DIR}/{version}"), format!("{sha256}\n"));
        }
    }

    /// Copies a binary, unless the host has it.
    pub(super) fn copy_binary(&self, host: Host<'_>, version: &str) -> Result<Option<Change>> {
        if host.versions.contains(version) {
            return Ok(None);
        }
        let source = self.source(version);
        let source = source.map_err(|error| format!("{host}: {error}"))?;
        Ok(Some(Change::CopyBinary(version.to_owned(), source)))
    }

    /// Points a link to a binary, which is copied first if the host lacks it.
    pub(super) fn link_binary(
        &self,
        host: Host<'_>,
        path: &str,
        version: &str,
    ) -> Result<Vec<Change>> {
        let copy = self.copy_binary(host, version)?.into_iter();
        Ok(Vec::from_iter(
            copy.chain(host.link(path, format!("versions/{version}"))),
        ))
    }

    fn supplied(&self, version: &str) -> Option<&'a Supplied> {
        (self.goal.binary.as_ref()).filter(|binary| binary.version == version)
    }
}
