//! Delivery records, stored in the `records` tree. A record holds the delivery states of the tracked messages
//! in one chunk. A message is tracked if it needs state of its own, for example because it is leased.
//!
//! ```text
//! | checksum u64 | piece count u16 | StateList, in its derived encoding |
//! ```
//!
//! The key of a state is its sequence minus the chunk's first. A record above 32 KiB is split into pieces of
//! this same layout. If delivery has advanced past a message, and neither a record nor a bitmap of paged
//! messages lists it, the message is settled: it was acked or otherwise removed.
//!
//! The records in the trees `paged_in` and `acquired` have the same layout, but each covers the sequences of a
//! bitmap. Only those in `acquired` hold leases.

use std::collections::BTreeMap;

use bbq_types::{DeliveryState, Sequence, StateList};
use serde::de::DeserializeOwned;

use super::chunk::{VALUE_BYTES_MAX, verify_checksum, with_checksum};
use super::rows::ChunkKey;
use super::{Input, Malformed, derived};

/// The space for the list of states in a piece, after the checksum and the piece count.
const LIST_BYTES_MAX: usize = VALUE_BYTES_MAX - size_of::<u64>() - size_of::<u16>();

/// The delivery states of a chunk's tracked messages.
pub(crate) type DeliveryStates = BTreeMap<Sequence, DeliveryState>;

/// Encodes a record as one or more pieces. The first piece is stored under the chunk's own key.
pub(crate) fn encode(first: Sequence, states: &DeliveryStates) -> Vec<Vec<u8>> {
    let states: Vec<_> = states.iter().map(|(sequence, state)| (sequence.0 - first.0, state)).collect();
    let lists = encode_lists(&states);
    let count = u16::try_from(lists.len()).expect("a chunk has few messages").to_be_bytes();
    lists.iter().map(|list| with_checksum(&[&count[..], list].concat(), first)).collect()
}

/// Encodes `states` as one list if that fits into a piece, and otherwise divides them evenly.
fn encode_lists(states: &[(u64, &DeliveryState)]) -> Vec<Vec<u8>> {
    let list = derived::encode(&StateList::from_iter(states.iter().copied()));
    if list.len() <= LIST_BYTES_MAX || states.len() == 1 {
        return vec![list];
    }
    let parts = list.len().div_ceil(LIST_BYTES_MAX);
    states.chunks(states.len().div_ceil(parts)).flat_map(encode_lists).collect()
}

/// Decodes one piece into `states` and returns the record's piece count.
pub(crate) fn decode(value: &[u8], key: ChunkKey, states: &mut DeliveryStates) -> Result<u16, Malformed> {
    let mut input = Input::new(verify_checksum(value, key.first)?);
    let pieces = input.u16()?;
    for (offset, state) in decode_list(input.into_rest())? {
        let sequence = key.first.0.checked_add(offset).ok_or(Malformed("a sequence is too large"))?;
        if state.sub_queue != key.sub_queue.sub_queue {
            return Err(Malformed("a delivery state belongs to another sub-queue"));
        }
        states.insert(Sequence(sequence), state);
    }
    Ok(pieces)
}

/// Decodes a [`StateList`] that takes all of `bytes`.
pub(super) fn decode_list<K: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<(K, DeliveryState)>, Malformed> {
    derived::decode::<StateList<K>>(bytes)?.into_states().ok_or(Malformed("invalid reference to a consumer"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bbq_types::{
        Attempt, Consumer, DeliveryStatus, Epoch, Failure, FairnessKey, History, LapsedLease, Lease,
        LeaseOwner, LeaseOwnerId, Millis, OnExpiry, OrderingKey, Priority, QueueId, SubQueue, Timestamp,
    };

    use super::*;

    const QUEUE: QueueId = QueueId(1);

    fn delivery_state(attempt: u32, lease: Option<Lease>) -> DeliveryState {
        state_with_status(attempt, lease.map_or(DeliveryStatus::Ready, DeliveryStatus::Leased))
    }

    fn state_with_status(attempt: u32, state: DeliveryStatus) -> DeliveryState {
        let attempt = Attempt(attempt);
        let epoch = Epoch(2);
        let sub_queue = SubQueue::default();
        DeliveryState {
            attempt,
            uncounted: 1,
            history: None,
            epoch,
            size: 3,
            sub_queue,
            key: None,
            status: state,
            lane_key: None,
            ready_at: Timestamp(0),
        }
    }

    fn lease(consumer: &Arc<Consumer>) -> Lease {
        Lease {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(4)),
            epoch: Epoch(5),
            granted_at: Timestamp(6),
            deadline: Timestamp(7),
            duration: Millis(8),
            consumer: consumer.clone(),
            on_expiry: OnExpiry::Count,
            is_final: false,
            fairness_key: None,
        }
    }

    fn decode_pieces(first: Sequence, pieces: &[Vec<u8>]) -> DeliveryStates {
        let mut states = DeliveryStates::new();
        for piece in pieces {
            assert_eq!(
                usize::from(decode(piece, ChunkKey::new(QUEUE, first), &mut states).unwrap()),
                pieces.len()
            );
        }
        states
    }

    #[test]
    fn record_matches_golden_bytes_and_round_trips() {
        let consumer =
            Arc::new(Consumer { name: "n".into(), peer: "p".into(), transport: "h3".into(), session: None });
        let states = DeliveryStates::from([
            (Sequence(10), DeliveryState { ready_at: Timestamp(9), ..delivery_state(1, None) }),
            (Sequence(12), delivery_state(2, Some(lease(&consumer)))),
            (Sequence(13), delivery_state(3, Some(lease(&consumer)))),
            (Sequence(14), state_with_status(0, DeliveryStatus::Delayed { until: Timestamp(300) })),
            (Sequence(15), state_with_status(4, DeliveryStatus::Dead { reason: "why".into() })),
        ]);
        let pieces = encode(Sequence(10), &states);
        assert_eq!(pieces.len(), 1);
        let golden: [&[u8]; 7] = [
            &[0, 1, 1, 1, b'n', 1, b'p', 2, b'h', b'3', 0], // one piece, one consumer
            &[2, 0, 0, 5],                                  // two references to it, five states
            &[0, 1, 1, 0, 2, 3, 0, 0, 0, 9, 0],
            &[2, 2, 1, 0, 2, 3, 0, 0, 0, 0, 2, 0, 4, 5, 6, 7, 8, 0, 0, 0],
            &[3, 3, 1, 0, 2, 3, 0, 0, 0, 0, 2, 0, 4, 5, 6, 7, 8, 0, 0, 0],
            &[4, 0, 1, 0, 2, 3, 0, 0, 0, 0, 1, 0xac, 2],
            &[5, 4, 1, 0, 2, 3, 0, 0, 0, 0, 5, 3, b'w', b'h', b'y'],
        ];
        assert_eq!(pieces[0][8..], golden.concat());
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
    }

    /// 512 leases of 512 consumers with long names don't fit into one value.
    #[test]
    fn large_record_is_split_into_pieces() {
        let name = |n: u64| format!("{n}{}", "x".repeat(300));
        let leased_message = |n: u64| {
            let consumer = Arc::new(Consumer { name: name(n), ..Consumer::default() });
            (Sequence(n), delivery_state(1, Some(lease(&consumer))))
        };
        let states: DeliveryStates = (1..=512).map(leased_message).collect();
        let pieces = encode(Sequence(1), &states);
        assert!(pieces.len() > 4);
        assert!(pieces.iter().all(|piece| piece.len() <= VALUE_BYTES_MAX));
        assert_eq!(decode_pieces(Sequence(1), &pieces), states);
    }

    #[test]
    fn keys_match_golden_bytes_and_round_trip() {
        let blocked = state_with_status(0, DeliveryStatus::Blocked);
        let deleted = state_with_status(0, DeliveryStatus::Deleted);
        let states = DeliveryStates::from([
            (Sequence(10), DeliveryState { key: Some(OrderingKey([6, 7])), ..blocked }),
            (Sequence(11), DeliveryState { lane_key: Some(FairnessKey::MIN), ..deleted }),
        ]);
        let pieces = encode(Sequence(10), &states);
        let golden: [&[u8]; 3] = [
            &[0, 1, 0, 0, 2],
            &[0, 0, 1, 0, 2, 3, 0, 1, 6, 7, 0, 0, 3],
            &[1, 0, 1, 0, 2, 3, 0, 0, 1, 1, 0, 4],
        ];
        assert_eq!(pieces[0][8..], golden.concat());
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
    }

    #[test]
    fn a_history_with_other_consumers_matches_golden_bytes_and_round_trips() {
        let consumer = |name: &str| Arc::new(Consumer { name: name.into(), ..Consumer::default() });
        let lapsed = Lease { on_expiry: OnExpiry::Crash, ..lease(&consumer("c")) };
        let history = History {
            notes: None,
            crashes: 2,
            is_retry: true,
            last_failure: Some(Failure {
                error: "e".into(),
                consumer: consumer("b"),
                started_at: Timestamp(9),
                at: Timestamp(10),
            }),
            lapsed: Some(LapsedLease { lease: lapsed, was_counted: true, crashes_before: 3 }),
            withdrawal: Some(Box::new(bbq_types::Withdrawal {
                id: bbq_types::IdHash([9; 16]),
                cancel_deadline: Some(Timestamp(12)),
                successor: Some(bbq_types::IdHolder { sequence: Sequence(11), ..Default::default() }),
            })),
            inherited_rank: Some(Sequence(13)),
        };
        let leased = delivery_state(2, Some(lease(&consumer("a"))));
        let states = DeliveryStates::from([(
            Sequence(10),
            DeliveryState { history: history.into_shared(), ..leased },
        )]);
        let pieces = encode(Sequence(10), &states);
        let golden: [&[u8]; 6] = [
            &[0, 1, 3, 1, b'a', 0, 0, 0, 1, b'b', 0, 0, 0, 1, b'c', 0, 0, 0],
            &[3, 0, 1, 2, 1],
            &[0, 2, 1, 1, 2, 1, 1, 1, b'e', 9, 10], // up to the last failure
            &[1, 0, 4, 5, 6, 7, 8, 2, 0, 0, 1, 3],  // the lapsed lease
            &[&[1][..], &[9; 16], &[1, 12, 1, 11, 0, 0, 0, 0, 1, 13]].concat(), // the withdrawal, the rank
            &[2, 3, 0, 0, 0, 0, 2, 0, 4, 5, 6, 7, 8, 0, 0, 0],
        ];
        assert_eq!(pieces[0][8..], golden.concat());
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
    }

    #[test]
    fn a_history_with_notes_matches_golden_bytes_and_round_trips() {
        let notes = bbq_types::ErrorNotes {
            earlier: vec![bbq_types::EarlierError { error: "e".into(), at: Timestamp(8) }],
            unhandled: Some(bbq_types::Unhandled {
                reason: "r".into(),
                consumer_name: "n".into(),
                at: Timestamp(9),
            }),
        };
        let history = History { notes: notes.into_boxed(), ..History::default() }.into_shared();
        let states =
            DeliveryStates::from([(Sequence(10), DeliveryState { history, ..delivery_state(1, None) })]);
        let pieces = encode(Sequence(10), &states);
        let golden: [&[u8]; 4] = [
            &[0, 1, 0, 0, 1],
            &[0, 1, 1, 2, 0, 0, 0, 0, 0, 0], // up to the end of the history
            &[14, 10, 4, 1, 1, b'e', 8, 18, 6, 1, 1, b'r', 1, b'n', 9],
            &[2, 3, 0, 0, 0, 0, 0],
        ];
        assert_eq!(pieces[0][8..], golden.concat());
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
    }

    #[test]
    fn references_that_do_not_match_the_states_or_the_consumers_are_rejected() {
        let state = delivery_state(1, Some(lease(&Arc::default())));
        let decodes = |references: &[usize]| {
            let list = (vec![Consumer::default()], references, vec![(0_u64, &state)]);
            decode_list::<u64>(&derived::encode(&list)).is_ok()
        };
        assert!(decodes(&[0]));
        assert!(!decodes(&[]) && !decodes(&[1]) && !decodes(&[0, 0]));
    }

    #[test]
    fn a_state_of_another_sub_queue_is_rejected() {
        let state = DeliveryState { sub_queue: SubQueue::of(Priority::MAX), ..delivery_state(1, None) };
        let pieces = encode(Sequence(10), &[(Sequence(10), state)].into());
        assert!(decode(&pieces[0], ChunkKey::new(QUEUE, Sequence(10)), &mut DeliveryStates::new()).is_err());
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        let states = DeliveryStates::from([(Sequence(10), delivery_state(1, None))]);
        let piece = encode(Sequence(10), &states).remove(0);
        for bit in 0..piece.len() * 8 {
            let mut bytes = piece.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(
                decode(&bytes, ChunkKey::new(QUEUE, Sequence(10)), &mut DeliveryStates::new()).is_err(),
                "bit {bit}"
            );
        }
        assert!(
            decode(&piece, ChunkKey::new(QUEUE, Sequence(11)), &mut DeliveryStates::new()).is_err(),
            "wrong key"
        );
    }

    #[test]
    fn no_input_makes_decoding_panic() {
        for seed in 0..20_000_u64 {
            let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
            let bytes: Vec<u8> = (0..6).flat_map(random).collect();
            let body = [&[0, 1, 1, 0, 0, 0, 0, 1, bytes[0] % 2, bytes[1] % 4][..], &bytes].concat();
            _ = decode(
                &with_checksum(&body, Sequence(1)),
                ChunkKey::new(QUEUE, Sequence(1)),
                &mut DeliveryStates::new(),
            );
            _ = decode(&bytes, ChunkKey::new(QUEUE, Sequence(1)), &mut DeliveryStates::new());
        }
    }
}
