//! Pages and their records.
//!
//! ```text
//! tree           value
//! pages          | checksum u64 | StateList with sequences as keys, in its derived encoding |
//! page_records   PageRecord, in its derived encoding
//! ```
//!
//! Invariant: an entry takes at most `PageEntry::encoded_bytes`, which is how the engine keeps a page within
//! the size limit of a value.

use bbq_types::{PAGE_ENTRIES_MAX, PageEntry, PageId, PageRecord, QueueId, StateList};

use super::chunk::{verify_checksum, with_checksum};
use super::rows::PageKey;
use super::{Malformed, derived, record};

pub(crate) fn encode(id: PageId, entries: &[PageEntry]) -> Vec<u8> {
    let list = StateList::from_iter(entries.iter().map(|entry| (entry.sequence, &entry.state)));
    with_checksum(&derived::encode(&list), id)
}

/// Verifies and decodes a page.
pub(crate) fn decode(value: &[u8], id: PageId) -> Result<Vec<PageEntry>, Malformed> {
    let states = record::decode_list(verify_checksum(value, id)?)?;
    Ok(states.into_iter().map(|(sequence, state)| PageEntry { sequence, state }).collect())
}

pub(crate) fn encode_record(record: &PageRecord) -> Vec<u8> {
    derived::encode(record)
}

pub(crate) fn decode_record(key: &[u8], value: &[u8]) -> Result<(QueueId, PageRecord), Malformed> {
    let PageKey { queue, id } = PageKey::decode(key)?;
    let record = PageRecord { id, ..derived::decode(value)? };
    let PageRecord { len, live, summary, .. } = record;
    check_index(len)?;
    if live.is_empty() || live.count_below(len) != live.count() || summary.ready_end > len {
        return Err(Malformed("a page record does not fit the length of its page"));
    }
    Ok((queue, record))
}

/// Checks an index into a page, or the end of a range of indexes.
pub(super) fn check_index(index: u16) -> Result<(), Malformed> {
    if usize::from(index) > PAGE_ENTRIES_MAX {
        return Err(Malformed("an index exceeds the maximum length of a page"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbq_types::{
        Attempt, Consumer, DeliveryState, DeliveryStatus, EntrySet, Epoch, Failure, FairnessKey, History,
        LaneKind, LapsedLease, Lease, LeaseOwner, LeaseOwnerId, Millis, OnExpiry, OrderingKey, PageSummary,
        Position, Priority, Sequence, SessionId, SubQueue, Timestamp,
    };

    use super::*;

    const ID: PageId = PageId(6);
    const ENTRIES: [u8; 43] = [
        1, 1, b'n', 0, 0, 0, 1, 0, 2, // one consumer, one reference to it, two entries
        0xac, 2, 0, 0, 0, 0, 3, 25, 0, 0, 0, 0, // ready
        5, 0, 0, 1, 0, 1, 1, 1, b'e', 59, 60, 0, 0, 0, 0, 3, 25, 0, 0, 0, 1,
        70, // delayed, with a history
    ];
    const SUMMARY: [u8; 15] = [1, 2, 3, 4, 5, 13, 6, 7, 8, 9, 9, 10, 11, 11, 12];

    fn entries() -> Vec<PageEntry> {
        let ready = DeliveryState::unleased(3, SubQueue::delayed(Priority::MAX), DeliveryStatus::Ready);
        let consumer = Arc::new(Consumer { name: "n".into(), ..Consumer::default() });
        let last_failure =
            Some(Failure { error: "e".into(), consumer, started_at: Timestamp(59), at: Timestamp(60) });
        let history = History { is_retry: true, last_failure, ..History::default() };
        let status = DeliveryStatus::Delayed { until: Timestamp(70) };
        let retry = DeliveryState { status, history: history.into_shared(), ..ready.clone() };
        vec![
            PageEntry { sequence: Sequence(300), state: ready },
            PageEntry { sequence: Sequence(5), state: retry },
        ]
    }

    fn summary() -> PageSummary {
        PageSummary {
            ready_end: 1,
            first: Sequence(2),
            last: Sequence(3),
            first_ready: Sequence(4),
            last_ready: Position { ready_at: Timestamp(5), rank: Sequence(13), sequence: Sequence(6) },
            next_due: Timestamp(7),
            first_position: Position::new(Timestamp(8), Sequence(9)),
            last_position: Position::new(Timestamp(10), Sequence(11)),
            last_due: Timestamp(12),
        }
    }

    #[test]
    fn page_matches_golden_bytes_and_keeps_the_order_of_its_entries() {
        let value = encode(ID, &entries());
        assert_eq!(value[8..], ENTRIES);
        assert_eq!(decode(&value, ID), Ok(entries()));
        assert!(decode(&value, PageId(7)).is_err(), "wrong key");
        for bit in 0..value.len() * 8 {
            let mut bytes = value.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bytes, ID).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn page_record_matches_golden_bytes_and_round_trips() {
        let mut record = PageRecord {
            id: ID,
            sub_queue: SubQueue::of(Priority::MAX),
            lane: LaneKind::Key(FairnessKey::MIN),
            is_retry: true,
            len: 66,
            is_small: false,
            has_receipts: true,
            live: EntrySet::first(66),
            bytes: 300,
            summary: summary(),
        };
        record.live.remove(0);
        let key = PageKey { queue: QueueId(7), id: ID }.encode();
        let value = encode_record(&record);
        assert_eq!(key, [0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 6]);
        let live: &[u8] = &[0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 3, 0, 0, 0, 0, 0, 0];
        let golden = [&[9, 2, 1, 1, 66, 0, 1], live, &[0xac, 2], &SUMMARY];
        assert_eq!(value, golden.concat());
        assert_eq!(decode_record(&key, &value), Ok((QueueId(7), record)));
        assert!((0..value.len()).all(|cut| decode_record(&key, &value[..cut]).is_err()));
        for (lane, tag) in [(LaneKind::Suspects, 0), (LaneKind::Common, 1), (LaneKind::Dead, 3)] {
            assert_eq!(encode_record(&PageRecord { lane, ..record })[..4], [9, tag, 1, 66]);
        }
        for invalid in [
            PageRecord { len: 65, ..record },
            PageRecord { len: 513, ..record },
            PageRecord { live: EntrySet::default(), ..record },
        ] {
            assert!(decode_record(&key, &encode_record(&invalid)).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn largest_entry_stays_within_the_size_that_the_engine_assumes() {
        let late = Timestamp(u64::MAX);
        let session = Some(SessionId([u64::MAX; 2]));
        let text = "x".repeat(1024);
        let consumer =
            Arc::new(Consumer { name: text.clone(), peer: text.clone(), transport: text, session });
        let lease = Lease {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(u64::MAX)),
            epoch: Epoch(u32::MAX),
            granted_at: late,
            deadline: late,
            duration: Millis(u64::MAX),
            consumer: Arc::clone(&consumer),
            on_expiry: OnExpiry::Crash,
            is_final: false,
            fairness_key: Some(FairnessKey::MAX),
        };
        let history = History {
            crashes: u8::MAX,
            is_retry: true,
            last_failure: Some(Failure {
                error: "e".repeat(1024).into(),
                consumer,
                started_at: late,
                at: late,
            }),
            lapsed: Some(LapsedLease { lease, was_counted: true, crashes_before: u8::MAX }),
            inherited_rank: Some(Sequence(u64::MAX)),
            withdrawal: None,
            notes: None,
        };
        let plain = DeliveryState {
            attempt: Attempt(u32::MAX),
            uncounted: u32::MAX,
            epoch: Epoch(u32::MAX),
            lane_key: Some(FairnessKey::MAX),
            // Unlike a due time, this is in the past.
            ready_at: Timestamp(u64::MAX / 2),
            ..DeliveryState::unleased(u32::MAX, SubQueue::default(), DeliveryStatus::Delayed { until: late })
        };
        let failed = DeliveryState { history: history.into_shared(), ..plain.clone() };
        let dead = |state: &DeliveryState| DeliveryState {
            key: Some(OrderingKey([u64::MAX; 2])),
            status: DeliveryStatus::Dead { reason: "r".repeat(1024).into() },
            ..state.clone()
        };
        let described = 48 + 3 * 1024;
        for (state, consumer_bytes) in
            [(dead(&plain), 0), (dead(&failed), described), (plain, 0), (failed, described)]
        {
            let entry = PageEntry { sequence: Sequence(u64::MAX), state };
            let bytes = encode(ID, std::slice::from_ref(&entry)).len() - encode(ID, &[]).len();
            assert!(bytes <= entry.encoded_bytes() + consumer_bytes, "{bytes} bytes");
        }
    }
}
