//! Gives messages to consumers. Begin with `granting`; `streams` lets consumers come and go.

pub(crate) mod deal;
pub(crate) mod granting;
pub(crate) mod keyed;
pub(crate) mod sessions;
pub(crate) mod streams;
pub(crate) mod wanted;
