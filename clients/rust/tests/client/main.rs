//! Integration tests of the client, against scripted fake servers and real ones.

mod abandon;
mod acquire;
mod backpressure;
mod cancel;
mod connections;
mod end_to_end;
mod five_nodes;
mod network_faults;
mod observability;
mod release;
mod resume;
mod smoke;
mod support;
