//! The index of message ids and deduplication ids, with the outcomes of their messages.
//!
//! New ids and outcomes collect in the memtable (`changes`), and a checkpoint writes them to sled (`writer`), where
//! they are packed into `blocks`: the `tables` of each queue, and the `hashes` of all. A `lookup` combines both, and
//! a `filter` of bounded size tells it that most new ids are not on disk. Results and error texts are
//! `payloads`, which go to blob files. Sizes are counted for `sets`, one for each queue and kind of id.
//!
//! Each node removes expired ids at its own pace (`expiry`). That is safe, because the leader ignores them, and replaying a
//! command needs no lookup.

mod batch;
mod blocks;
pub(crate) mod changes;
pub(crate) mod expiry;
pub(crate) mod filter;
pub(crate) mod hashes;
pub(crate) mod lookup;
mod payloads;
pub(crate) mod sets;
pub(crate) mod tables;
pub(crate) mod writer;
