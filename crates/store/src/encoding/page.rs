//! Pages, their records, and the command that pages entries in.
//!
//! ```text
//! item         layout
//! page         | checksum u64 | version u8 = 1 | entries |                      a value of `pages`
//! entries      | list of consumers | list of: sequence, sub-queue, state |
//! page record  | version u8 = 1 | sub-queue | class u8 | [key] | length | flags u8 | bytes | summary |
//!              | live entries, as a u64 for every 64 entries |                  a value of `page_records`
//! summary      | ready end | first | last | first ready | last ready | next due | last position | last due |
//! position     | retry time | sequence |
//! PageIn       | queue | page id | summary | list of indexes | entries |
//! ```
//!
//! Numbers without a width are varints. Consumers and states are those of `super::record`. The class is 0 for
//! requeued messages, 1 for suspects, 2 for retries, and 3 for the backlog of the fairness key that follows.
//! Flag 1 is `is_small`, and flag 2 is `has_receipts`.
//!
//! Invariant: an entry takes at most `PageEntry::encoded_bytes`, which is how the engine keeps a page within
//! the size limit of a value.

use bbq_types::{
    EntrySet, PAGE_ENTRIES_MAX, PageEntry, PageId, PageIn, PageRecord, PageSummary, Position, QueueId,
    ReadyClass, Sequence, SubQueue, Timestamp,
};

use super::chunk::{verify_checksum, with_checksum};
use super::flow_control::{put_fairness_key, read_fairness_key};
use super::record::{StateList, read_consumers, read_delivery_state};
use super::rows::PageKey;
use super::{Input, Malformed, put_varint, read_list, read_queue_id, to_u64};

const VERSION: u8 = 1;
const SMALL_FLAG: u8 = 1;
const RECEIPTS_FLAG: u8 = 2;

pub(crate) fn encode(id: PageId, entries: &[PageEntry]) -> Vec<u8> {
    let mut body = vec![VERSION];
    put_entries(&mut body, entries);
    with_checksum(&body, id)
}

/// Verifies and decodes a page.
pub(crate) fn decode(value: &[u8], id: PageId) -> Result<Vec<PageEntry>, Malformed> {
    let mut input = Input::new(verify_checksum(value, id)?);
    input.version(VERSION)?;
    let entries = read_entries(&mut input)?;
    input.finish().map(|()| entries)
}

pub(crate) fn encode_record(record: &PageRecord) -> Vec<u8> {
    let PageRecord {
        id: _,
        sub_queue,
        class,
        backlog_key,
        len,
        is_small,
        has_receipts,
        live,
        bytes,
        summary,
    } = record;
    let class = match class {
        ReadyClass::Requeued => 0,
        ReadyClass::Suspect => 1,
        ReadyClass::Retry => 2,
        ReadyClass::Keyed => 3,
        ReadyClass::New => unreachable!("only tracked messages are paged"),
    };
    let mut out = vec![VERSION, sub_queue.number(), class];
    put_fairness_key(&mut out, *backlog_key);
    put_varint(&mut out, u64::from(*len));
    out.push(u8::from(*is_small) * SMALL_FLAG + u8::from(*has_receipts) * RECEIPTS_FLAG);
    put_varint(&mut out, *bytes);
    put_summary(&mut out, summary);
    out.extend(live.0.iter().take(usize::from(len.div_ceil(64))).flat_map(|word| word.to_be_bytes()));
    out
}

pub(crate) fn decode_record(key: &[u8], value: &[u8]) -> Result<(QueueId, PageRecord), Malformed> {
    let PageKey { queue, id } = PageKey::decode(key)?;
    let mut input = Input::new(value);
    input.version(VERSION)?;
    let sub_queue = read_sub_queue(&mut input)?;
    let class = match input.u8()? {
        0 => ReadyClass::Requeued,
        1 => ReadyClass::Suspect,
        2 => ReadyClass::Retry,
        3 => ReadyClass::Keyed,
        _ => return Err(Malformed("unknown class of a page")),
    };
    let backlog_key = read_fairness_key(&mut input, u8::from(class == ReadyClass::Keyed), 1)?;
    let (len, flags, bytes) = (read_index(&mut input)?, input.u8()?, input.varint()?);
    let summary = read_summary(&mut input)?;
    let mut live = EntrySet::default();
    for word in live.0.iter_mut().take(usize::from(len.div_ceil(64))) {
        *word = input.u64()?;
    }
    input.finish()?;
    if live.is_empty() || live.count_below(len) != live.count() || summary.ready_end > len {
        return Err(Malformed("a page record does not fit the length of its page"));
    }
    let (is_small, has_receipts) = (flags & SMALL_FLAG != 0, flags & RECEIPTS_FLAG != 0);
    Ok((
        queue,
        PageRecord { id, sub_queue, class, backlog_key, len, is_small, has_receipts, live, bytes, summary },
    ))
}

pub(super) fn put_page_in(out: &mut Vec<u8>, PageIn { queue, page, entries, summary }: &PageIn) {
    put_varint(out, u64::from(queue.0));
    put_varint(out, page.0);
    put_summary(out, summary);
    put_varint(out, to_u64(entries.len()));
    entries.iter().for_each(|(index, _)| put_varint(out, u64::from(*index)));
    put_entries(out, entries.iter().map(|(_, entry)| entry));
}

pub(super) fn read_page_in(input: &mut Input<'_>) -> Result<PageIn, Malformed> {
    let (queue, page, summary) = (read_queue_id(input)?, PageId(input.varint()?), read_summary(input)?);
    let indexes: Vec<u16> = read_list(input, 1, read_index)?;
    let entries = read_entries(input)?;
    if indexes.len() != entries.len() {
        return Err(Malformed("the indexes do not match the entries"));
    }
    Ok(PageIn { queue, page, entries: indexes.into_iter().zip(entries).collect(), summary })
}

fn put_entries<'a>(out: &mut Vec<u8>, entries: impl IntoIterator<Item = &'a PageEntry>) {
    let mut list = StateList::default();
    for PageEntry { sequence, state } in entries {
        list.append(&[sequence.0, state.sub_queue.number().into()], state);
    }
    list.write_to(out);
}

fn read_entries(input: &mut Input<'_>) -> Result<Vec<PageEntry>, Malformed> {
    let consumers = read_consumers(input)?;
    let count = input.count(7)?;
    let mut entries = Vec::with_capacity(count.min(PAGE_ENTRIES_MAX));
    for _ in 0..count {
        let (sequence, sub_queue) = (Sequence(input.varint()?), read_sub_queue(input)?);
        entries.push(PageEntry { sequence, state: read_delivery_state(input, sub_queue, &consumers)? });
    }
    Ok(entries)
}

fn put_summary(out: &mut Vec<u8>, summary: &PageSummary) {
    let PageSummary { ready_end, first, last, first_ready, last_ready, next_due, last_position, last_due } =
        *summary;
    let numbers = [
        ready_end.into(),
        first.0,
        last.0,
        first_ready.0,
        last_ready.ready_at.0,
        last_ready.sequence.0,
        next_due.0,
        last_position.ready_at.0,
        last_position.sequence.0,
        last_due.0,
    ];
    numbers.into_iter().for_each(|number| put_varint(out, number));
}

fn read_summary(input: &mut Input<'_>) -> Result<PageSummary, Malformed> {
    Ok(PageSummary {
        ready_end: read_index(input)?,
        first: Sequence(input.varint()?),
        last: Sequence(input.varint()?),
        first_ready: Sequence(input.varint()?),
        last_ready: read_position(input)?,
        next_due: Timestamp(input.varint()?),
        last_position: read_position(input)?,
        last_due: Timestamp(input.varint()?),
    })
}

fn read_position(input: &mut Input<'_>) -> Result<Position, Malformed> {
    Ok(Position { ready_at: Timestamp(input.varint()?), sequence: Sequence(input.varint()?) })
}

/// Reads an index into a page, or the end of a range of indexes.
fn read_index(input: &mut Input<'_>) -> Result<u16, Malformed> {
    let index = u16::try_from(input.varint()?).ok().filter(|&index| usize::from(index) <= PAGE_ENTRIES_MAX);
    index.ok_or(Malformed("an index exceeds the maximum length of a page"))
}

fn read_sub_queue(input: &mut Input<'_>) -> Result<SubQueue, Malformed> {
    SubQueue::new(input.u8()?).ok_or(Malformed("unknown sub-queue"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbq_types::{
        Attempt, Consumer, DeliveryState, DeliveryStatus, Duration, Epoch, Failure, History, LapsedLease,
        Lease, LeaseOwner, LeaseOwnerId, OnExpiry, Priority, SessionId,
    };

    use super::*;

    const ID: PageId = PageId(6);
    const ENTRIES: [u8; 31] = [
        1, 1, b'n', 0, 0, 2, // one consumer, two entries
        0xac, 2, 25, 0, 0, 0, 3, 0, // ready
        5, 25, 0, 0, 0, 3, 35, 70, 0, 1, 70, 1, 1, b'e', 0, 60, 0, // delayed, with a history
    ];
    const SUMMARY: [u8; 10] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10];

    fn entries() -> Vec<PageEntry> {
        let ready = DeliveryState::unleased(3, SubQueue::delayed(Priority::MAX), DeliveryStatus::Ready);
        let consumer = Arc::new(Consumer { name: "n".into(), ..Consumer::default() });
        let last_failure = Some(Failure { error: "e".into(), consumer, at: Timestamp(60) });
        let history = History { ready_at: Some(Timestamp(70)), last_failure, ..History::default() };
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
            last_ready: Position { ready_at: Timestamp(5), sequence: Sequence(6) },
            next_due: Timestamp(7),
            last_position: Position { ready_at: Timestamp(8), sequence: Sequence(9) },
            last_due: Timestamp(10),
        }
    }

    #[test]
    fn page_matches_golden_bytes_and_keeps_the_order_of_its_entries() {
        let value = encode(ID, &entries());
        assert_eq!(value[8..], [&[1][..], &ENTRIES].concat());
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
            class: ReadyClass::Retry,
            len: 66,
            is_small: false,
            has_receipts: true,
            live: EntrySet::first(66),
            bytes: 300,
            summary: summary(),
            backlog_key: None,
        };
        record.live.remove(0);
        let (key, value) = (PageKey { queue: QueueId(7), id: ID }.encode(), encode_record(&record));
        assert_eq!(key, [0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 6]);
        let golden: [&[u8]; 5] =
            [&[1, 9, 2, 66, 2, 0xac, 2], &SUMMARY, &[0xff; 7], &[0xfe], &[0, 0, 0, 0, 0, 0, 0, 3]];
        assert_eq!(value, golden.concat());
        assert_eq!(decode_record(&key, &value), Ok((QueueId(7), record)));
        assert!((0..value.len()).all(|cut| decode_record(&key, &value[..cut]).is_err()));
        assert!(decode_record(&key, &encode_record(&PageRecord { len: 65, ..record })).is_err());
    }

    #[test]
    fn page_in_matches_golden_bytes_and_round_trips() {
        let entries = [0, 511].into_iter().zip(entries()).collect();
        let command = PageIn { queue: QueueId(7), page: ID, entries, summary: summary() };
        let mut bytes = Vec::new();
        put_page_in(&mut bytes, &command);
        assert_eq!(bytes, [&[7, 6][..], &SUMMARY, &[2, 0, 0xff, 3], &ENTRIES].concat());
        assert_eq!(read_page_in(&mut Input::new(&bytes)), Ok(command));
    }

    #[test]
    fn largest_entry_stays_within_the_size_that_the_engine_assumes() {
        let (late, session) = (Timestamp(u64::MAX), Some(SessionId([u64::MAX; 2])));
        let text = "x".repeat(1024);
        let consumer =
            Arc::new(Consumer { name: text.clone(), peer: text.clone(), transport: text, session });
        let lease = Lease {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(u64::MAX)),
            epoch: Epoch(u32::MAX),
            granted_at: late,
            deadline: late,
            duration: Duration(u64::MAX),
            consumer: Arc::clone(&consumer),
            on_expiry: OnExpiry::Crash,
            fairness_key: None,
        };
        let history = History {
            crashes: u8::MAX,
            ready_at: Some(late),
            last_failure: Some(Failure { error: "e".repeat(1024).into(), consumer, at: late }),
            lapsed: Some(LapsedLease { lease, was_counted: true, crashes_before: u8::MAX }),
        };
        let plain = DeliveryState {
            attempt: Attempt(u32::MAX),
            uncounted: u32::MAX,
            epoch: Epoch(u32::MAX),
            ..DeliveryState::unleased(u32::MAX, SubQueue::default(), DeliveryStatus::Delayed { until: late })
        };
        let failed = DeliveryState { history: history.into_shared(), ..plain.clone() };
        for (state, consumer_bytes) in [(plain, 0), (failed, 48 + 3 * 1024)] {
            let entry = PageEntry { sequence: Sequence(u64::MAX), state };
            let bytes = encode(ID, std::slice::from_ref(&entry)).len() - encode(ID, &[]).len();
            assert!(bytes <= entry.encoded_bytes() + consumer_bytes, "{bytes} bytes");
        }
    }
}
