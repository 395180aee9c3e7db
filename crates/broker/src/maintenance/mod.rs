//! Work that spans several log entries or runs in the background. It runs in bounded chunks, so that requests
//! wait for one chunk at most.

pub(super) mod attributes;
pub(super) mod backup;
pub(super) mod dates;
pub(super) mod dead_letters;
pub(super) mod expiry;
pub(super) mod purge;
pub(super) mod requests;
pub(super) mod stalled;
pub(super) mod trim;
