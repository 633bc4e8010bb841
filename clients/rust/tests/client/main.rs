//! Integration tests of the client, against scripted fake servers and real ones. The behavior
//! that all client libraries share is tested in `clients/conformance`.

mod abandon;
mod acquire;
mod backpressure;
mod cancel;
mod connections;
mod end_to_end;
mod five_nodes;
mod release;
mod runtimes;
mod sharing;
mod support;
