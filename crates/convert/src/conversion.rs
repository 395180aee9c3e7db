//! What the steps of a conversion share.

use std::collections::BTreeMap;

use bbq_store::Import;
use bbq_types::{Timestamp, WallTime};

use crate::archive::Archive;
use crate::format::EarlyFormat;
use crate::old_directory::OldDirectory;

/// The inputs of a conversion beside the backup.
pub struct Choices<'a> {
    pub keeps_tokens: bool,
    /// Has the tokens of the formats whose backups lack them.
    pub old_directory: Option<&'a OldDirectory>,
    pub unknown_ids: UnknownIds,
    pub now: WallTime,
    /// The server's hash of a key or an ID.
    pub hash_id: fn(&str) -> u128,
}

/// The treatment of deduplication IDs that are still taken, but whose texts are not in the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownIds {
    Stop,
    Drop,
}

pub(crate) struct Conversion<'a> {
    pub(crate) archive: &'a Archive,
    pub(crate) format: EarlyFormat,
    pub(crate) choices: &'a Choices<'a>,
    pub(crate) import: Import,
    /// [`Choices::now`] on the engine's clock.
    pub(crate) now: Timestamp,
    pub(crate) notes: BTreeMap<&'static str, Vec<String>>,
}

impl Conversion<'_> {
    /// Records that `thing` does not come across unchanged.
    pub(crate) fn note(&mut self, change: &'static str, thing: String) {
        self.notes.entry(change).or_default().push(thing);
    }
}
