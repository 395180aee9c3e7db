//! The deduplication IDs of formats 1 to 6, in the tree `ids`.
//!
//! ```text
//! | queue u32 | sequence u64 |    | hash u128 | published at u64 |
//! ```
//!
//! The hash is not today's, so an ID can only be converted while a chunk still holds its message.

use std::time::{Duration, UNIX_EPOCH};

use bbq_types::{
    Change, Content, IdChange, IdHolder, IdKind, IdRecord, MessageOutcome, OutcomeKind, Sequence, Timestamp,
};

use crate::conversion::{Conversion, UnknownIds};
use crate::error::{Error, Result};
use crate::format::EarlyFormat;
use crate::input::Input;
use crate::queues::Queue;

/// Counts the IDs of one queue that have been converted.
#[derive(Default)]
pub(crate) struct Remembered {
    converted: u64,
}

/// When the ID of the message `sequence` expires, given its row's `value`. `None` if it has expired.
fn expiry(
    conversion: &Conversion<'_>,
    queue: &Queue,
    sequence: Sequence,
    value: &[u8],
) -> Result<Option<Timestamp>> {
    let (_hash, published_at): ([u8; 16], [u8; 8]) = Input(value).take_last()?;
    let until = Timestamp(u64::from_be_bytes(published_at)).after(queue.record.settings.deduplication_window);
    let is_listed = (queue.remembered_from..queue.record.next_sequence).contains(&sequence);
    Ok((is_listed && until > conversion.now).then_some(until))
}

impl Remembered {
    /// Converts the ID of a message, if the queue remembers one. `existing` is `None` if the message has been removed.
    pub(crate) fn convert(
        &mut self,
        conversion: &mut Conversion<'_>,
        queue: &mut Queue,
        (content, holder): (&Content, IdHolder),
        existing: Option<IdHolder>,
    ) -> Result<()> {
        let (id, sequence) = (queue.record.id, holder.sequence);
        let hash = content.envelope().and_then(|envelope| envelope.deduplication);
        let Some(hash) = hash.filter(|_| conversion.format < EarlyFormat::V13) else { return Ok(()) };
        let key = [&id.0.to_be_bytes()[..], &sequence.0.to_be_bytes()].concat();
        let Some(value) = conversion.archive.get("ids", &key)? else { return Ok(()) };
        let is_forgotten = queue.forgotten.contains(sequence);
        if expiry(conversion, queue, sequence, &value)?.is_none() || is_forgotten && existing.is_none() {
            return Ok(());
        }
        self.converted += u64::from(!is_forgotten);
        queue.record.ids_end = queue.record.ids_end.max(sequence.next());
        let added = IdChange::Added(IdKind::Deduplication, Box::new(IdRecord::new(hash, holder)));
        // However the message has ended, its ID stays taken, as after an ack.
        let outcome =
            existing.is_none().then(|| MessageOutcome::new(OutcomeKind::Acked, None, holder.stored_at));
        let changes = [added].into_iter().chain(outcome.map(|outcome| IdChange::Ended(sequence, outcome)));
        Ok(conversion.import.apply(changes.map(|change| Change::Ids { queue: id, change }))?)
    }

    /// Accounts for the IDs whose messages no chunk had.
    pub(crate) fn finish(self, conversion: &mut Conversion<'_>, queue: &Queue) -> Result<()> {
        if conversion.format == EarlyFormat::V13 {
            return Ok(());
        }
        let (mut remembered, mut last_expiry) = (0_u64, Timestamp(0));
        for row in conversion.archive.rows("ids", &queue.record.id.0.to_be_bytes()) {
            let (key, value) = row?;
            let (_queue, sequence): ([u8; 4], [u8; 8]) = Input(&key).take_last()?;
            let sequence = Sequence(u64::from_be_bytes(sequence));
            if let Some(until) = expiry(conversion, queue, sequence, &value)?
                && !queue.forgotten.contains(sequence)
            {
                remembered += 1;
                last_expiry = last_expiry.max(until);
            }
        }
        let name = &queue.record.name;
        match (remembered.saturating_sub(self.converted), conversion.choices.unknown_ids) {
            (0, _) => Ok(()),
            (_, UnknownIds::Drop) => {
                conversion
                    .note("the deduplication IDs of removed messages are dropped", format!("queue {name}"));
                Ok(())
            }
            (count, UnknownIds::Stop) => {
                // No later than the year 9999, which is the last that can be shown.
                let seconds = conversion
                    .import
                    .engine
                    .clock_offset
                    .wall(last_expiry)
                    .0
                    .div_ceil(1000)
                    .min(253_402_300_799);
                Err(Error::UnknownIds {
                    queue: name.to_string(),
                    count,
                    until: UNIX_EPOCH + Duration::from_secs(seconds),
                })
            }
        }
    }
}
