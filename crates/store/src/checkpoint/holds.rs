//! Holds keep chunks for the readers of a backup, and the journal after it for other nodes.
//! A hold lasts until its last clone is dropped.

use std::sync::{Arc, Weak};

use crate::backup::PinGuard;

#[derive(Debug, Default)]
pub(super) struct Holds {
    /// While one of these lives, somebody reads a backup, and no chunk goes.
    backups: Vec<Weak<()>>,
    /// While one of these lives, another node needs the journal from this entry on.
    journals: Vec<(Weak<()>, u64)>,
}

impl Holds {
    /// A backup begins of the checkpoint of an entry.
    pub(super) fn add(&mut self, backup: &PinGuard, journal: Option<&PinGuard>, entry: u64) {
        self.backups.retain(|hold| hold.strong_count() > 0);
        self.backups.push(Arc::downgrade(backup));
        self.journals.extend(journal.map(|hold| (Arc::downgrade(hold), entry)));
    }

    /// Whether somebody reads a backup.
    pub(super) fn are_held(&self) -> bool {
        self.backups.iter().any(|hold| hold.strong_count() > 0)
    }

    /// The first entry of the journal that another node needs.
    pub(super) fn journal_from(&mut self) -> Option<u64> {
        self.journals.retain(|(hold, _)| hold.strong_count() > 0);
        self.journals.iter().map(|(_, from)| *from).min()
    }
}
