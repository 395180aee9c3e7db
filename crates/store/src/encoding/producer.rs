//! Rows of the `producers` tree, which make a producer's publishes and transactions idempotent.
//!
//! An encoded producer is split into pages, one per row. `owner` is the name of the producer's access token.
//!
//! ```text
//! key     | owner | producer id: two u64 | page u16 |
//! value   | up to 16 KiB of the derived encoding of the Producer |
//! ```

use std::sync::Arc;

use bbq_types::{Producer, ProducerId, ProducerName};

use super::{Input, Malformed, derived, put_bytes};

/// The size of a page, which is well below the 32 KiB limit on values in sled.
pub(crate) const PAGE_BYTES: usize = 16 << 10;

/// One decoded row: the producer, the page number and the page's bytes.
pub(crate) type ProducerPage = (ProducerName, u16, Vec<u8>);

fn put_name(out: &mut Vec<u8>, ProducerName { owner, id }: &ProducerName) {
    put_bytes(out, owner.as_bytes());
    for half in &id.0 {
        out.extend_from_slice(&half.to_be_bytes());
    }
}

fn read_name(input: &mut Input<'_>) -> Result<ProducerName, Malformed> {
    Ok(ProducerName { owner: Arc::from(input.text()?), id: ProducerId([input.u64()?, input.u64()?]) })
}

pub(crate) fn key(name: &ProducerName, page: u16) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.owner.len() + 20);
    put_name(&mut key, name);
    key.extend_from_slice(&page.to_be_bytes());
    key
}

pub(crate) fn encode(producer: &Producer) -> Vec<u8> {
    derived::encode(producer)
}

fn decode(bytes: &[u8]) -> Result<Producer, Malformed> {
    let producer: Producer = derived::decode(bytes)?;
    if !producer.requests.iter().is_sorted_by(|a, b| a.request_sequence < b.request_sequence) {
        return Err(Malformed("the requests are out of order"));
    }
    Ok(producer)
}

pub(crate) fn decode_page(key: &[u8], value: &[u8]) -> Result<ProducerPage, Malformed> {
    let mut input = Input::new(key);
    let name = read_name(&mut input)?;
    let page = input.u16()?;
    input.finish()?;
    Ok((name, page, value.to_vec()))
}

/// Reassembles and decodes all producers from their pages, which must be in key order.
pub(crate) fn join_pages(pages: Vec<ProducerPage>) -> Result<Vec<(ProducerName, Producer)>, Malformed> {
    let mut encoded: Vec<(ProducerName, u16, Vec<u8>)> = Vec::new();
    for (name, page, page_bytes) in pages {
        match encoded.last_mut() {
            Some((last_name, last_page, bytes)) if *last_name == name && *last_page + 1 == page => {
                *last_page = page;
                bytes.extend(page_bytes);
            }
            Some(_) | None if page == 0 => encoded.push((name, 0, page_bytes)),
            Some(_) | None => return Err(Malformed("a page of a producer is missing")),
        }
    }
    encoded.into_iter().map(|(name, _, bytes)| Ok((name, decode(&bytes)?))).collect()
}

#[cfg(test)]
mod tests {
    use bbq_types::{
        CompletedRequest, Fanout, PublishResult, Published, QueueId, Refusals, Sequence, Timestamp,
    };

    use super::*;

    fn name() -> ProducerName {
        ProducerName { owner: "me".into(), id: ProducerId([1, 2]) }
    }

    fn producer(requests: u64) -> Producer {
        let fanouts = [Fanout { queue: QueueId(300), from: 0, count: 2 }];
        let completed_request = |number| {
            let published = Published { first: Sequence(number), duplicates: vec![(1, Sequence(7))] };
            let refusals = vec![Refusals { reason: "R".to_owned(), indexes: vec![0, 3] }];
            CompletedRequest {
                request_sequence: number,
                request_hash: 9,
                result: PublishResult::new(&fanouts, &[published]).with_refusals(refusals),
            }
        };
        Producer {
            last_seen: Timestamp(3),
            first_unconfirmed_sequence: 4,
            evicted_before: 300,
            requests: (5..5 + requests).map(completed_request).collect(),
        }
    }

    #[test]
    fn row_matches_golden_bytes_and_round_trips() {
        let row = (key(&name(), 0), encode(&producer(1)));
        let id = [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2];
        assert_eq!(row.0, [&[2, b'm', b'e'][..], &id, &[0, 0]].concat());
        let request = [5, 9, 1, 0xac, 2, 0, 2, 5, 1, 1, 7, 1, 1, b'R', 2, 0, 3];
        assert_eq!(row.1, [&[3, 4, 0xac, 2, 1][..], &request].concat());
        assert_eq!(join_pages(vec![decode_page(&row.0, &row.1).unwrap()]), Ok(vec![(name(), producer(1))]));
        (0..row.1.len()).for_each(|cut| assert!(decode(&row.1[..cut]).is_err()));
        (0..row.0.len()).for_each(|cut| assert!(decode_page(&row.0[..cut], &row.1).is_err()));
    }

    #[test]
    fn requests_that_are_out_of_order_are_rejected() {
        let mut producer = producer(2);
        producer.requests.swap(0, 1);
        assert_eq!(decode(&encode(&producer)), Err(Malformed("the requests are out of order")));
    }

    #[test]
    fn large_producer_spans_pages_and_a_missing_page_is_detected() {
        let many = producer(10_000);
        let other = ProducerName { owner: "you".into(), ..name() };
        let encoded = encode(&many);
        let pages = || {
            let parts = (0_u16..).zip(encoded.chunks(PAGE_BYTES));
            parts.map(|(page, part)| (name(), page, part.to_vec())).chain([(
                other.clone(),
                0,
                encode(&producer(0)),
            )])
        };
        assert_eq!(join_pages(pages().collect()), Ok(vec![(name(), many), (other.clone(), producer(0))]));
        assert!(pages().count() > 5);
        for missing in 0..pages().count() - 1 {
            let remaining = pages().enumerate().filter(|(index, _)| *index != missing).map(|(_, page)| page);
            assert!(join_pages(remaining.collect()).is_err(), "page {missing}");
        }
    }
}
