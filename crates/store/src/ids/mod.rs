//! The index of message ids and deduplication ids, with the outcomes of their messages.
//!
//! New ids and outcomes collect in the memtable (`changes`), and a checkpoint writes them to sled (`writer`), where
//! they are packed into `blocks` of three `tables`. A `lookup` combines both. Neither its memory nor what is
//! read of it at startup grows with the number of ids.
//!
//! Each node removes expired ids at its own pace. That is safe, because the leader ignores them, and replaying a
//! command needs no lookup.

mod blocks;
pub(crate) mod changes;
pub(crate) mod lookup;
pub(crate) mod tables;
pub(crate) mod writer;
