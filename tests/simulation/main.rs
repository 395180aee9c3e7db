//! Deterministic simulation: the real broker, engine, store and Raft code on one thread, with a simulated
//! clock, disk and scheduler. Everything follows from a seed, so a failure replays exactly.
//!
//! The tests are in `seeds.rs`. They run four simulations: a whole broker (`world`), journal truncation,
//! replica truncation, and a Raft cluster. `life_cycle` is a fifth, with its own tests. `syncs` counts the
//! fsyncs that a call waits for, `acks` those that acks share, and `elections` times a change of the leader on slow disks.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod acks;
mod clients;
mod clocks;
mod disk;
mod elections;
mod entries;
mod faults;
mod incarnation;
mod leases;
mod life_cycle;
mod link;
mod paging;
mod raft_cluster;
mod replicas;
mod scheduler;
mod seeds;
mod syncs;
mod truncations;
mod unchecked;
mod world;
