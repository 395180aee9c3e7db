//! Converts a backup of an [`EarlyFormat`] into a data directory. Only `bbq restore` uses this crate.
//!
//! The build that wrote the backup has replayed its own journal, so only rows are read. They become the changes
//! that an engine would report, and today's store writes them. `docs/internals/format.md` has the steps.
//!
//! Invariants:
//! - Queue ids, sequences and times stay as they are.
//! - Whatever does not come across unchanged is named, in a note or in an error.
//! - Memory holds the catalog and a few blocks, and no message that has been passed to the store.

mod archive;
mod catalog;
mod chunks;
mod content;
mod conversion;
mod deduplication;
mod error;
mod format;
mod input;
mod jobs;
mod messages;
mod old_directory;
mod pages;
mod queues;
mod schedules;
mod settings;
mod states;
mod steps;
mod sub_queue;

pub use archive::Archive;
pub use conversion::{Choices, UnknownIds};
pub use error::Error;
pub use format::{EarlyFormat, Header};
pub use old_directory::{OldDirectory, TlsFiles};
pub use steps::convert;

#[cfg(test)]
mod tests;
