//! Work that goes on over many entries, or that nobody asked for.

pub(crate) mod backup;
pub(crate) mod dead_letters;
pub(crate) mod disk;
pub(crate) mod expiry;
pub(crate) mod purges;
