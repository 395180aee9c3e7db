//! The pages of formats 6 and 13, which hold the states of waiting messages, and the bitmaps of those messages.
//!
//! ```text
//! tree          key                        value
//! pages         | queue u32 | page u64 |   | checksum u64 | in format 6: version u8 | list of states |
//! page_records  the same                   see `read_record`
//! paged         that of a chunk            | checksum u64 | 0 | 256 words u64 |, or | checksum u64 | 1 | gaps |
//! ```

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use bbq_types::{EntrySet, FairnessKey, LaneKind, PageEntry, Sequence, SubQueue};

use crate::archive::Archive;
use crate::chunks::ChunkKey;
use crate::error::{Result, malformed};
use crate::format::EarlyFormat;
use crate::input::Input;
use crate::states;

/// The number of sequences that a bitmap, or a record in `paged_in`, covers.
pub(crate) const SPAN: u64 = 16_384;

/// The part of a page's record that does not follow from its entries.
pub(crate) struct PageRecord {
    /// The fairness key of the page's lane. Only read from format 6.
    pub(crate) lane_key: Option<FairnessKey>,
    live: EntrySet,
    /// The entries before this index are ready, whatever their stored status.
    ready_end: u16,
}

pub(crate) fn read_record(format: EarlyFormat, value: &[u8]) -> Result<PageRecord> {
    let mut input = Input(value);
    if format == EarlyFormat::V13 {
        let _kind_and_length: (SubQueue, LaneKind, bool, u16, bool, bool) = input.take()?;
        let (live, _bytes, ready_end): (EntrySet, u64, u16) = input.take()?;
        return Ok(PageRecord { lane_key: None, live, ready_end });
    }
    input.version(1)?;
    let (_sub_queue, class): (SubQueue, u8) = input.take()?;
    let lane_key = (class == 3).then(|| input.u64()).transpose()?.and_then(NonZeroU64::new).map(FairnessKey);
    let (length, _flags, _bytes, ready_end, _summary): (u16, u8, u64, u16, [u64; 9]) = input.take()?;
    let mut live = EntrySet::default();
    for word in live.0.iter_mut().take(length.div_ceil(64).into()) {
        *word = input.u64()?;
    }
    input.finish().map(|()| PageRecord { lane_key, live, ready_end })
}

/// The live entries of the page with `key`, in their current state.
pub(crate) fn live_entries(archive: &Archive, key: &[u8], record: &PageRecord) -> Result<Vec<PageEntry>> {
    let format = archive.header.format;
    let value = archive.get("pages", key)?.ok_or_else(|| malformed("a page is missing"))?;
    let (_queue, page): ([u8; 4], [u8; 8]) = Input(key).take_last()?;
    let mut input = Input::verified(&value, u64::from_be_bytes(page))?;
    if format == EarlyFormat::V6 {
        input.version(1)?;
    }
    let entries = (0..=u16::MAX).zip(states::read_list(format, input, None)?);
    let live = entries.filter(|(index, _)| record.live.contains(*index)).map(|(index, (sequence, state))| {
        let entry = PageEntry { sequence: Sequence(sequence), state: state.delivery };
        if index < record.ready_end && !entry.state.is_ready() { entry.into_ready() } else { entry }
    });
    Ok(live.collect())
}

/// The messages that have been paged out, among the [`SPAN`] sequences from `key` on.
pub(crate) fn paged_sequences(archive: &Archive, key: ChunkKey) -> Result<BTreeSet<Sequence>> {
    let mut sequences = BTreeSet::new();
    let Some(value) = archive.get("paged", &key.encode())? else { return Ok(sequences) };
    let mut input = Input::verified(&value, key.first.0)?;
    let has_gaps: bool = input.take()?;
    let mut next = 0_u64;
    while !input.is_empty() {
        let (first, word) =
            if has_gaps { (next.saturating_add(input.take()?), 1) } else { (next, input.u64()?) };
        for bit in (0..64).filter(|bit| word >> bit & 1 == 1) {
            sequences.insert(key.sequence_at(first.saturating_add(bit))?);
        }
        next = first.saturating_add(if has_gaps { 1 } else { 64 });
    }
    Ok(sequences)
}
