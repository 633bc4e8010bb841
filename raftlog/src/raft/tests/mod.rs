//! Tests of the core: a single voter against a model, and several on a network made of queues.

mod basics;
mod bounds;
mod invalid_messages;
mod network;
mod parts;
mod random;
mod scenarios;
mod sending;
mod single;
mod slow_disk;
mod snapshots;
