use bbq_types::QueueId;
use bbq_types::{DeliveryStatus, LeaseOwner, LeaseOwnerId};

use super::*;

const QUEUE: QueueId = QueueId(1);

fn delivery_state(attempt: u32, lease: Option<Lease>) -> DeliveryState {
    with(attempt, lease.map_or(DeliveryStatus::Ready, DeliveryStatus::Leased))
}

fn with(attempt: u32, state: DeliveryStatus) -> DeliveryState {
    let (attempt, epoch, sub_queue) = (Attempt(attempt), Epoch(2), SubQueue::default());
    DeliveryState {
        attempt,
        uncounted: 1,
        suspect: false,
        epoch,
        size: 3,
        sub_queue,
        key: None,
        status: state,
    }
}

fn lease(consumer: &Arc<Consumer>) -> Lease {
    Lease {
        lease_owner: LeaseOwner::Stream(LeaseOwnerId(4)),
        epoch: Epoch(5),
        granted_at: Timestamp(6),
        deadline: Timestamp(7),
        duration: Duration(8),
        consumer: consumer.clone(),
    }
}

fn read(first: Sequence, pieces: &[Vec<u8>]) -> Tracks {
    let mut tracks = Tracks::new();
    for piece in pieces {
        assert_eq!(
            usize::from(decode(piece, ChunkKey::new(QUEUE, first), &mut tracks).unwrap()),
            pieces.len()
        );
    }
    tracks
}

#[test]
fn a_record_has_known_bytes_and_reads_back() {
    let consumer =
        Arc::new(Consumer { name: "n".into(), peer: "p".into(), transport: "h3".into(), session: None });
    let tracks = Tracks::from([
        (Sequence(10), delivery_state(1, None)),
        (Sequence(12), delivery_state(2, Some(lease(&consumer)))),
        (Sequence(13), delivery_state(3, Some(lease(&consumer)))),
        (Sequence(14), with(0, DeliveryStatus::Delayed { until: Timestamp(300) })),
        (Sequence(15), with(4, DeliveryStatus::Dead { reason: "why".into() })),
    ]);
    let pieces = encode(Sequence(10), &tracks);
    assert_eq!(pieces.len(), 1);
    let golden: [&[u8]; 6] = [
        &[2, 0, 1, 1, 1, b'n', 1, b'p', 2, b'h', b'3', 5],
        &[0, 1, 1, 2, 3, 0],
        &[2, 2, 1, 2, 3, 1, 4, 5, 6, 7, 8, 0],
        &[3, 3, 1, 2, 3, 1, 4, 5, 6, 7, 8, 0],
        &[4, 0, 1, 2, 3, 3, 0xac, 2],
        &[5, 4, 1, 2, 3, 4, 3, b'w', b'h', b'y'],
    ];
    assert_eq!(pieces[0][8..], golden.concat());
    assert_eq!(read(Sequence(10), &pieces), tracks);
}

/// 512 leases of 512 consumers with long names don't fit into one value.
#[test]
fn a_long_record_goes_into_pieces() {
    let name = |n: u64| format!("{n}{}", "x".repeat(300));
    let one = |n: u64| {
        let consumer = Arc::new(Consumer { name: name(n), ..Consumer::default() });
        (Sequence(n), delivery_state(1, Some(lease(&consumer))))
    };
    let tracks: Tracks = (1..=512).map(one).collect();
    let pieces = encode(Sequence(1), &tracks);
    assert!(pieces.len() > 4);
    assert!(pieces.iter().all(|piece| piece.len() <= VALUE_BYTES_MAX));
    assert_eq!(read(Sequence(1), &pieces), tracks);
}

#[test]
fn a_key_stands_before_its_state_and_reads_back() {
    let key = Some(OrderingKey([3, 4]));
    let tracks = Tracks::from([
        (Sequence(10), DeliveryState { key, ..with(0, DeliveryStatus::Blocked) }),
        (Sequence(11), DeliveryState { key, ..with(1, DeliveryStatus::Delayed { until: Timestamp(9) }) }),
        (Sequence(12), with(1, DeliveryStatus::Ready)),
    ]);
    let pieces = encode(Sequence(10), &tracks);
    assert_eq!(read(Sequence(10), &pieces), tracks);
    let blocked = [&[0, 0, 1, 2, 3, 64 + 5][..], &3_u64.to_be_bytes(), &4_u64.to_be_bytes()].concat();
    assert_eq!(pieces[0][13..35], blocked[..]);
}

#[test]
fn a_session_and_a_suspicion_read_back() {
    let session = Some(bbq_types::SessionId([1, u64::MAX]));
    let consumer = Arc::new(Consumer { transport: "h3".into(), session, ..Consumer::default() });
    let tracks = Tracks::from([(
        Sequence(10),
        DeliveryState { suspect: true, ..delivery_state(2, Some(lease(&consumer))) },
    )]);
    let pieces = encode(Sequence(10), &tracks);
    assert_eq!(read(Sequence(10), &pieces), tracks);
    assert_eq!(pieces[0][12..15], [0, 0, 35]);
    assert_eq!(pieces[0][15..50], b"h3 0000000000000001ffffffffffffffff"[..]);
    assert_eq!(pieces[0][50..57], [1, 0, 2, 1, 2, 3, 32 + 1]);
}

#[test]
fn no_changed_record_reads_back() {
    let tracks = Tracks::from([(Sequence(10), delivery_state(1, None))]);
    let piece = encode(Sequence(10), &tracks).remove(0);
    for bit in 0..piece.len() * 8 {
        let mut bytes = piece.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&bytes, ChunkKey::new(QUEUE, Sequence(10)), &mut Tracks::new()).is_err(), "bit {bit}");
    }
    assert!(
        decode(&piece, ChunkKey::new(QUEUE, Sequence(11)), &mut Tracks::new()).is_err(),
        "another chunk's"
    );
}

#[test]
fn no_input_makes_decoding_panic() {
    for seed in 0..20_000_u64 {
        let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
        let bytes: Vec<u8> = (0..6).flat_map(random).collect();
        let body = [&[2, 0, 1, bytes[0] % 2, 0, 0, 0, bytes[1] % 4][..], &bytes].concat();
        _ = decode(&checked(&body, Sequence(1)), ChunkKey::new(QUEUE, Sequence(1)), &mut Tracks::new());
        _ = decode(&bytes, ChunkKey::new(QUEUE, Sequence(1)), &mut Tracks::new());
    }
}
