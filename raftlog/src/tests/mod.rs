//! Log tests that need crate internals: in-memory segments or fault injection.

mod batches;
mod configs;
mod dir;
mod disk_errors;
mod document;
mod founding;
mod full_disk;
mod members;
mod memfs;
mod memlog;
mod power_loss;
mod recovery;
mod recycling;
mod restarts;
mod scrub;
mod snapshot_format;
mod writing;
