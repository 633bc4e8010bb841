//! The one reader for each kind of input that the server, the tools and the Rust client share.
//!
//! An input as people save or type it gives the same result as a clean one, and an ambiguous one is refused. No error
//! quotes a file, or a value that could be a secret. The other libraries follow the same rules, which
//! `docs/reference/inputs.md` states and the conformance suite checks.

pub mod address;
pub mod certificate;
pub mod file;
pub mod pem;
pub mod token;
pub mod toml;
pub mod trust;
