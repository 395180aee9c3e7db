//! Rows of the tree `producers`, and the number of a producer's call as it stands in an entry.
//!
//! | key                                        | value                                        |
//! |--------------------------------------------|----------------------------------------------|
//! | owner as a text, id: two u64, page: u16    | up to 16 KiB of the producer's record        |
//!
//! The record is: version: u8 = 1, when it called last: u64, its first open call, the first call that was not forgotten, and the
//! calls that are known: a count, and for each its number, the request's hash: u64, and what it stored (see `stored.rs`).
//!
//! In an entry a call is: owner as a text, id: two u64, its number, the first open call, the request's hash: u64.
//!
//! Numbers without a size are varints.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bbq_types::{CompletedRequest, Producer, ProducerId, ProducerName, ProducerRequest, Timestamp};

use super::ReadError;
use super::codec::{Input, Malformed, length, put_bytes, put_varint};
use super::state::State;
use super::stored;

const VERSION: u8 = 1;
/// Far below what sled must be given.
const PAGE_BYTES: usize = 16 << 10;

/// A row's key, and its value unless it is removed.
type ProducerRow = (Vec<u8>, Option<Vec<u8>>);
/// One decoded row: the producer, the page number and the page's bytes.
pub(super) type ProducerPage = (ProducerName, u16, Vec<u8>);

fn put_name(out: &mut Vec<u8>, ProducerName { owner, id }: &ProducerName) {
    put_bytes(out, owner.as_bytes());
    id.0.iter().for_each(|half| out.extend_from_slice(&half.to_be_bytes()));
}

fn name(input: &mut Input<'_>) -> Result<ProducerName, Malformed> {
    Ok(ProducerName { owner: Arc::from(input.text()?), id: ProducerId([input.u64()?, input.u64()?]) })
}

fn key(name: &ProducerName, page: u16) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.owner.len() + 20);
    put_name(&mut key, name);
    key.extend_from_slice(&page.to_be_bytes());
    key
}

fn encode(
    Producer {
        last_seen: at,
        first_unconfirmed_sequence: first_open,
        evicted_before: forgotten_before,
        requests: calls,
    }: &Producer,
) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&at.0.to_be_bytes());
    for number in [*first_open, *forgotten_before, length(calls.len())] {
        put_varint(&mut out, number);
    }
    for CompletedRequest { request_sequence: number, request_hash: request, result: stored } in calls {
        put_varint(&mut out, *number);
        out.extend_from_slice(&request.to_be_bytes());
        stored::put(&mut out, stored);
    }
    out
}

fn decode(bytes: &[u8]) -> Result<Producer, Malformed> {
    let mut input = Input::new(bytes);
    input.version(VERSION)?;
    let (at, first_open, forgotten_before) = (Timestamp(input.u64()?), input.varint()?, input.varint()?);
    let mut calls = VecDeque::new();
    for _ in 0..input.count(10)? {
        let (number, request) = (input.varint()?, input.u64()?);
        if calls.back().is_some_and(|last: &CompletedRequest| last.request_sequence >= number) {
            return Err(Malformed("its calls are in no order"));
        }
        calls.push_back(CompletedRequest {
            request_sequence: number,
            request_hash: request,
            result: stored::stored(&mut input)?,
        });
    }
    input.finish()?;
    Ok(Producer {
        last_seen: at,
        first_unconfirmed_sequence: first_open,
        evicted_before: forgotten_before,
        requests: calls,
    })
}

/// The rows that a checkpoint writes or removes for changed producers.
pub(super) fn rows(
    state: &State,
    changed: &BTreeMap<ProducerName, Option<Producer>>,
) -> Result<Vec<ProducerRow>, ReadError> {
    let mut rows = Vec::with_capacity(changed.len());
    for (name, producer) in changed {
        let kept = producer.as_ref().map(encode).unwrap_or_default();
        let mut page = 0;
        for part in kept.chunks(PAGE_BYTES) {
            rows.push((key(name, page), Some(part.to_vec())));
            page += 1;
        }
        for old in state.producers.range(key(name, page)..=key(name, u16::MAX)).keys() {
            rows.push((old?.to_vec(), None));
        }
    }
    Ok(rows)
}

pub(super) fn page(key: &[u8], value: &[u8]) -> Result<ProducerPage, Malformed> {
    let mut input = Input::new(key);
    let (name, page) = (name(&mut input)?, input.u16()?);
    input.finish()?;
    Ok((name, page, value.to_vec()))
}

/// Puts together what is kept of each producer, from all rows in their order.
pub(super) fn join(pages: Vec<ProducerPage>) -> Result<Vec<(ProducerName, Producer)>, Malformed> {
    let mut kept: Vec<(ProducerName, u16, Vec<u8>)> = Vec::new();
    for (name, page, part) in pages {
        match kept.last_mut() {
            Some((last, pages, whole)) if *last == name && *pages + 1 == page => {
                *pages = page;
                whole.extend(part);
            }
            Some(_) | None if page == 0 => kept.push((name, 0, part)),
            Some(_) | None => return Err(Malformed("a page of a producer is missing")),
        }
    }
    kept.into_iter().map(|(name, _, whole)| Ok((name, decode(&whole)?))).collect()
}

pub(super) fn put_call(out: &mut Vec<u8>, call: &ProducerRequest) {
    let ProducerRequest {
        producer,
        request_sequence: number,
        first_unconfirmed_sequence: first_open,
        request_hash: request,
    } = call;
    put_name(out, producer);
    put_varint(out, *number);
    put_varint(out, *first_open);
    out.extend_from_slice(&request.to_be_bytes());
}

/// Reads what `put_call` wrote.
pub(super) fn call(input: &mut Input<'_>) -> Result<ProducerRequest, Malformed> {
    let producer = name(input)?;
    Ok(ProducerRequest {
        producer,
        request_sequence: input.varint()?,
        first_unconfirmed_sequence: input.varint()?,
        request_hash: input.u64()?,
    })
}

#[cfg(test)]
mod tests {
    use bbq_types::{Fanout, PublishResult, Published, QueueId, Sequence};

    use super::*;

    fn name() -> ProducerName {
        ProducerName { owner: "me".into(), id: ProducerId([1, 2]) }
    }

    fn producer(calls: u64) -> Producer {
        let copies = [Fanout { queue: QueueId(300), from: 0, count: 2 }];
        let known = |number| {
            let published = Published { first: Sequence(number), duplicates: vec![(1, Sequence(7))] };
            CompletedRequest {
                request_sequence: number,
                request_hash: 9,
                result: PublishResult::new(&copies, &[published]),
            }
        };
        Producer {
            last_seen: Timestamp(3),
            first_unconfirmed_sequence: 4,
            evicted_before: 300,
            requests: (5..5 + calls).map(known).collect(),
        }
    }

    #[test]
    fn a_row_has_known_bytes_and_reads_back() {
        let row = (key(&name(), 0), encode(&producer(1)));
        let id = [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2];
        assert_eq!(row.0, [&[2, b'm', b'e'][..], &id, &[0, 0]].concat());
        let call = [5, 0, 0, 0, 0, 0, 0, 0, 9, 1, 0xac, 2, 0, 2, 5, 1, 1, 7];
        assert_eq!(row.1, [&[1, 0, 0, 0, 0, 0, 0, 0, 3, 4, 0xac, 2, 1][..], &call].concat());
        assert_eq!(join(vec![page(&row.0, &row.1).unwrap()]), Ok(vec![(name(), producer(1))]));
        (0..row.1.len()).for_each(|cut| assert!(decode(&row.1[..cut]).is_err()));
        (0..row.0.len()).for_each(|cut| assert!(page(&row.0[..cut], &row.1).is_err()));
    }

    #[test]
    fn a_producer_with_many_open_calls_is_in_pages_of_which_none_may_be_missing() {
        let (many, other) = (producer(10_000), ProducerName { owner: "you".into(), ..name() });
        let kept = encode(&many);
        let pages = || {
            let parts = (0_u16..).zip(kept.chunks(PAGE_BYTES));
            parts.map(|(page, part)| (name(), page, part.to_vec())).chain([(
                other.clone(),
                0,
                encode(&producer(0)),
            )])
        };
        assert_eq!(join(pages().collect()), Ok(vec![(name(), many), (other.clone(), producer(0))]));
        assert!(pages().count() > 5);
        for missing in 0..pages().count() - 1 {
            let left = pages().enumerate().filter(|(place, _)| *place != missing).map(|(_, page)| page);
            assert!(join(left.collect()).is_err(), "page {missing}");
        }
    }
}
