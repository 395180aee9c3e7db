//! The memtable's pages: those that were written, and the records that changed, since the last checkpoint
//! started.
//!
//! Invariant: a page that is written and emptied within one memtable is dropped, and no checkpoint sees it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bbq_types::{History, PageEntry, PageId, PageRecord, QueueId, Unhandled};

use crate::encoding::rows::PageKey;
use crate::encoding::to_u64;

#[derive(Debug, Default)]
pub(crate) struct PageChanges {
    changes: BTreeMap<PageKey, PageChange>,
    /// The memory that the entries of new pages use.
    entry_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct PageChange {
    /// The latest record. Without live entries, it stands for the deletion of a page of an older layer.
    pub(crate) record: PageRecord,
    /// `None` if the page is in an older layer.
    pub(crate) entries: Option<Arc<[PageEntry]>>,
}

impl PageChanges {
    /// The approximate memory usage. The nodes of a B-tree may be half empty.
    pub(super) fn bytes(&self) -> u64 {
        self.entry_bytes + to_u64(2 * self.changes.len() * size_of::<(PageKey, PageChange)>())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PageKey, &PageChange)> {
        self.changes.iter().map(|(&key, change)| (key, change))
    }

    /// The entries of a page that was written into this memtable.
    pub(crate) fn entries(&self, key: PageKey) -> Option<Arc<[PageEntry]>> {
        self.changes.get(&key)?.entries.clone()
    }

    pub(super) fn insert(&mut self, queue: QueueId, record: PageRecord, entries: Arc<[PageEntry]>) {
        let change = PageChange { record, entries: Some(entries) };
        self.entry_bytes += change.entry_bytes();
        self.changes.insert(PageKey { queue, id: record.id }, change);
    }

    pub(super) fn update(&mut self, queue: QueueId, record: PageRecord) {
        let key = PageKey { queue, id: record.id };
        let change = self.changes.entry(key).or_insert(PageChange { record, entries: None });
        change.record = record;
        if record.live.is_empty() && change.entries.is_some() {
            self.entry_bytes -= change.entry_bytes();
            self.changes.remove(&key);
        }
    }

    pub(super) fn delete_queue(&mut self, queue: QueueId) {
        let keys = PageKey { queue, id: PageId(0) }..=PageKey { queue, id: PageId(u64::MAX) };
        let removed = self.changes.extract_if(keys, |_, _| true);
        self.entry_bytes -= removed.map(|(_, change)| change.entry_bytes()).sum::<u64>();
    }
}

impl PageChange {
    fn entry_bytes(&self) -> u64 {
        let bytes = |entry: &PageEntry| {
            let history = entry.state.history.as_ref().map_or(0, |_| size_of::<History>());
            size_of::<PageEntry>()
                + history
                + entry.state.notes().map_or(0, |notes| notes.bytes(size_of::<Unhandled>()))
                + entry.state.last_failure().map_or(0, |failure| failure.error.len())
        };
        to_u64(self.entries.as_deref().unwrap_or_default().iter().map(bytes).sum())
    }
}
