use std::collections::BTreeSet;
use std::sync::Arc;

use bbq_types::{
    AckResult, Attempt, Binding, CircuitBreaker, ClockOffset, Consumer, DeliveryMode, DeliveryState,
    DeliveryStatus, Durability, Epoch, FairnessKey, Fanout, IdHash, IdHolder, IdKey, IdKind, LeaseCandidate,
    LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, MessageRef, Millis, MoveEntry, MoveKind, MoveTarget,
    Ordering, OrderingKey, Overflow, PageEntry, PageId, PageIn, PageSummary, Priority, ProducerId,
    ProducerName, ProducerRequest, Publication, QueueId, QueueSettings, RateLimit, Refusals, Retry,
    RetryBackoff, RowKey, Sequence, SessionId, StreamEnd, SubQueue, TopicCommand,
};

use super::*;

const QUEUE: QueueId = QueueId(7);

/// A command and its encoding.
type Golden = (Command, Vec<u8>);

fn content(bytes: &'static [u8]) -> Content {
    Content(Bytes::from_static(bytes))
}

/// Encoded as `1, 8, 2, 3`.
fn holder() -> IdHolder {
    IdHolder {
        sequence: Sequence(3),
        size: 2,
        sub_queue: SubQueue::default(),
        stored_at: Timestamp(8),
        fairness_key: None,
    }
}

fn lease_refs() -> Vec<LeaseRef> {
    vec![LeaseRef { sequence: Sequence(8), attempt: Attempt(2), epoch: Epoch(3) }]
}

fn queue_commands() -> Vec<Golden> {
    let queue = QUEUE;
    let settings = QueueSettings {
        ordering: Ordering::ByKey,
        delivery: DeliveryMode::AtMostOnce,
        durability: Durability::Buffered,
        lease_duration: Some(Millis(4)),
        max_attempts: 5,
        retry_backoff: Some(RetryBackoff {
            initial: Millis(60),
            multiplier_thousandths: 61,
            max: Millis(62),
        }),
        dead_letter_queue: Some("d".parse().unwrap()),
        time_to_live: Millis(8),
        max_messages: 9,
        max_bytes: 10,
        overflow: Overflow::DropOldest,
        deduplication_window: Millis(12),
        single_active_consumer: true,
        paused: true,
        description: "hi".into(),
        processing_timeout: Millis(16),
        delay: Millis(17),
        discard_dead_letters: true,
        dead_letter_expired: true,
        rate_limit: Some(RateLimit { messages: 20, period: Millis(21), burst: 22 }),
        max_in_flight_per_key: 23.try_into().ok(),
        circuit_breaker: Some(CircuitBreaker {
            failures: 24,
            max_probe_interval: Millis(25),
            max_open: Millis(26),
        }),
        outcome_retention: Millis(27),
        rate_limit_per_key: None,
        max_in_flight: None,
    };
    let fields: &[&[u8]] = &[
        &[113],                                               // length
        &[10, 1, 2],                                          // ordering
        &[18, 1, 1],                                          // delivery
        &[26, 1, 1],                                          // durability
        &[34, 2, 1, 4],                                       // lease_duration
        &[42, 1, 5],                                          // max_attempts
        &[50, 11, 1, 9, 10, 1, 60, 18, 1, 61, 26, 1, 62],     // retry_backoff
        &[58, 3, 1, 1, 100],                                  // dead_letter_queue
        &[66, 1, 8],                                          // time_to_live
        &[74, 1, 9],                                          // max_messages
        &[82, 1, 10],                                         // max_bytes
        &[90, 1, 1],                                          // overflow
        &[98, 1, 12],                                         // deduplication_window
        &[106, 1, 1],                                         // single_active_consumer
        &[114, 1, 1],                                         // paused
        &[122, 3, 2, 104, 105],                               // description
        &[130, 1, 1, 16],                                     // processing_timeout
        &[138, 1, 1, 17],                                     // delay
        &[146, 1, 1, 1],                                      // discard_dead_letters
        &[154, 1, 1, 1],                                      // dead_letter_expired
        &[162, 1, 11, 1, 9, 10, 1, 20, 18, 1, 21, 26, 1, 22], // rate_limit
        &[170, 1, 2, 1, 23],                                  // max_in_flight_per_key
        &[178, 1, 11, 1, 9, 10, 1, 24, 18, 1, 25, 26, 1, 26], // circuit_breaker
        &[186, 1, 1, 27],                                     // outcome_retention
    ];
    let encoded_settings: &[u8] = &fields.concat();
    vec![
        (
            Command::CreateQueue { name: "a/b".parse().unwrap(), settings: settings.clone() },
            [b"\x03\x03a/b", encoded_settings].concat(),
        ),
        (Command::UpdateQueue { queue, settings }, [&[29, 7], encoded_settings].concat()),
        (Command::CreateDeadLetterQueue { queue }, vec![4, 7]),
        (Command::SetQuotaNamespace { queue, namespace: "a".into() }, vec![5, 7, 1, b'a']),
        (Command::DeleteQueue { queue }, vec![6, 7]),
        (Command::PurgeQueue { queue }, vec![7, 7]),
        (Command::PurgeUntracked { queue }, vec![8, 7]),
        (
            Command::PurgeTracked { queue, from: Sequence(2), until: Sequence(9), limit: 5 },
            vec![9, 7, 2, 9, 5],
        ),
    ]
}

fn publish_commands() -> Vec<Golden> {
    let transaction = Publication {
        id: None,
        acks: vec![(QUEUE, lease_refs())],
        messages: vec![content(b"hi")],
        fanouts: [7, 8]
            .map(|queue| Fanout { queue: QueueId(queue), from: 0, count: 1 })
            .into_iter()
            .collect(),
        uses_key_lanes: true,
        refusals: Vec::new(),
        taken_ids: [(IdKey { queue: QUEUE, kind: IdKind::Deduplication, hash: IdHash([9; 16]) }, holder())]
            .into(),
    };
    let producer = ProducerName { owner: "o".into(), id: ProducerId([1, 2]) };
    let request =
        ProducerRequest { producer, request_sequence: 300, first_unconfirmed_sequence: 4, request_hash: 9 };
    vec![
        (
            Command::Publish(Publication::to(QUEUE, vec![content(b"hi"), content(b"")])),
            vec![10, 0, 0, 2, 2, b'h', b'i', 0, 1, 7, 0, 2, 0, 0, 0],
        ),
        (
            Command::Publish(transaction),
            [
                &[10, 0][..],
                &[1, 7, 1, 8, 2, 3],
                &[1, 2, b'h', b'i'],
                &[2, 7, 0, 1, 8, 0, 1],
                &[1, 0],
                &[1, 7, 1],
                &[9; 16],
                &[3, 2, 0, 8, 0],
            ]
            .concat(),
        ),
        (
            Command::Publish(Publication {
                id: Some(request),
                refusals: vec![Refusals { reason: "R".to_owned(), indexes: vec![0, 3] }],
                ..Publication::default()
            }),
            vec![10, 1, 1, b'o', 1, 2, 0xac, 2, 4, 9, 0, 0, 0, 0, 1, 1, b'R', 2, 0, 3, 0],
        ),
    ]
}

fn lease_commands() -> Vec<Golden> {
    let queue = QUEUE;
    let lease_owner = LeaseOwnerId(6);
    let session = Some(SessionId([4, 5]));
    let consumer = Arc::new(Consumer { name: "n".into(), peer: "p".into(), transport: "t".into(), session });
    let stream = LeaseTerms {
        lease_owner: LeaseOwner::Stream(lease_owner),
        duration: Millis(3),
        consumer,
        is_final: false,
    };
    let receive = LeaseTerms {
        lease_owner: LeaseOwner::Receive(lease_owner),
        duration: Millis(3),
        consumer: Arc::default(),
        is_final: true,
    };
    let plain = LeaseCandidate {
        sequence: Sequence(300),
        size: 2,
        terms_index: Some(0),
        priority: Priority::MAX,
        key: None,
        fairness_key: None,
    };
    let blocked = LeaseCandidate {
        terms_index: None,
        key: Some(OrderingKey([4, 5])),
        fairness_key: Some(FairnessKey::MIN),
        ..plain
    };
    let nack = |retry, encoded: &[u8]| {
        let command = Command::Nack { queue, lease_refs: lease_refs(), retry, reason: "no".into() };
        (command, [&[18, 7, 1, 8, 2, 3], encoded, b"\x02no"].concat())
    };
    vec![
        (
            Command::Lease { queue, terms: vec![receive], candidates: vec![plain, blocked] },
            [
                &[16, 7, 1, 1, 6, 3, 0, 0, 0, 0, 1, 2][..],
                &[0xac, 2, 2, 1, 0, 9, 0, 0],
                &[0xac, 2, 2, 0, 9, 1, 4, 5, 1, 1],
            ]
            .concat(),
        ),
        (
            Command::Resume { queue, terms: stream, lease_refs: lease_refs() },
            vec![2, 7, 0, 6, 3, 1, b'n', 1, b'p', 1, b't', 1, 4, 5, 0, 1, 8, 2, 3],
        ),
        (Command::Ack { queue, lease_refs: lease_refs() }, vec![17, 7, 1, 8, 2, 3]),
        nack(Retry::Backoff, &[0]),
        nack(Retry::After(Millis(9)), &[1, 9]),
        nack(Retry::Never, &[2]),
        nack(Retry::Unstarted, &[3]),
        nack(Retry::Snooze(Millis(9)), &[4, 9]),
        (
            Command::Extend { queue, lease_refs: lease_refs(), duration: Some(Millis(5)) },
            vec![19, 7, 1, 8, 2, 3, 1, 5],
        ),
        (Command::Start { queue, lease_refs: lease_refs() }, vec![41, 7, 1, 8, 2, 3]),
        (Command::Release { queue, lease_owner, end: StreamEnd::Server, limit: 4 }, vec![20, 7, 6, 1, 4]),
        (Command::Release { queue, lease_owner, end: StreamEnd::CrashAlone, limit: 4 }, vec![20, 7, 6, 2, 4]),
        (
            Command::Detach { queue, lease_owner, end: StreamEnd::Crash, wait: Millis(3), limit: 4 },
            vec![21, 7, 6, 0, 3, 4],
        ),
    ]
}

fn page_in(index: u16) -> Command {
    let state = DeliveryState::unleased(3, SubQueue::default(), DeliveryStatus::Ready);
    let entries = vec![(index, PageEntry { sequence: Sequence(5), state })];
    Command::PageIn(PageIn { queue: QUEUE, page: PageId(6), entries, summary: PageSummary::default() })
}

fn message_commands() -> Vec<Golden> {
    let queue = QUEUE;
    let candidates = || vec![MessageRef { sequence: Sequence(300), size: 2, priority: Priority::MAX }];
    let moved = MoveEntry {
        sequence: Sequence(3),
        size: 2,
        priority: Priority::MAX,
        key: Some(OrderingKey([4, 5])),
        target: Some(MoveTarget { queue: QueueId(8), content: content(b"yo") }),
    };
    vec![
        (Command::Drop { queue, candidates: candidates() }, vec![11, 7, 1, 0xac, 2, 2, 9]),
        (Command::DeleteMessages { queue, candidates: candidates() }, vec![12, 7, 1, 0xac, 2, 2, 9]),
        (Command::Promote { queue, sequences: vec![Sequence(1), Sequence(300)] }, vec![13, 7, 2, 1, 0xac, 2]),
        (Command::Expire { queue, candidates: candidates() }, vec![14, 7, 1, 0xac, 2, 2, 9]),
        (Command::DeadLetterLost { queue, candidates: candidates() }, vec![32, 7, 1, 0xac, 2, 2, 9]),
        (Command::DeleteExpired { queue, candidates: candidates() }, vec![33, 7, 1, 0xac, 2, 2, 9]),
        (
            Command::Cancel { queue, id: IdHash([9; 16]), holder: Some(holder()), grace: Millis(6) },
            [&[34, 7][..], &[9; 16], &[1, 3, 2, 0, 8, 0, 6]].concat(),
        ),
        (
            Command::AddResults {
                queue,
                results: vec![(Sequence(3), AckResult::Kept("r".into())), (Sequence(4), AckResult::Dropped)],
            },
            vec![35, 7, 2, 3, 1, 1, b'r', 4, 2],
        ),
        (Command::EvictOutcomes { queue, before: Timestamp(5).into() }, vec![36, 7, 5, 0]),
        (Command::LimitOutcomes { bytes: 5 }, vec![37, 5]),
        (Command::Move { queue, kind: MoveKind::Expired, messages: Vec::new() }, vec![30, 7, 3, 0]),
        (Command::PageOut { queue, sequences: vec![Sequence(2)] }, vec![27, 7, 1, 2]),
        (
            page_in(511),
            [&[28, 7, 6, 0, 0, 1, 0xff, 3, 5][..], &[0, 0, 0, 0, 3, 0, 0, 0, 0, 0], &[0; 15]].concat(),
        ),
        (Command::Move { queue, kind: MoveKind::Dead, messages: Vec::new() }, vec![30, 7, 0, 0]),
        (Command::Move { queue, kind: MoveKind::Ready, messages: Vec::new() }, vec![30, 7, 1, 0]),
        (
            Command::Move { queue, kind: MoveKind::Selected, messages: vec![moved] },
            vec![30, 7, 2, 1, 3, 2, 9, 1, 4, 5, 1, 8, 2, b'y', b'o'],
        ),
    ]
}

fn other_commands() -> Vec<Golden> {
    let topic = || "t".parse().unwrap();
    let attributes = [("k".to_owned(), "v".to_owned())].into();
    let binding = Binding { queue: QUEUE, pattern: "#".parse().unwrap(), attributes };
    let rows = vec![
        RowChange { key: RowKey::token("a"), value: Some("row".into()) },
        RowChange { key: RowKey::labels(QUEUE), value: None },
    ];
    vec![
        (Command::StartEpoch { limit: 9, grace: Millis(5) }, vec![0, 9, 5]),
        (Command::SkipEpochs(300), vec![31, 0xac, 2]),
        (Command::ReleaseOldStreams { limit: 3, sessions: true }, vec![1, 3, 1]),
        (Command::Prune { limit: 101 }, vec![15, 101]),
        (Command::Topic(TopicCommand::Create(topic())), vec![22, 0, 1, b't']),
        (Command::Topic(TopicCommand::Delete(topic())), vec![22, 1, 1, b't']),
        (
            Command::Topic(TopicCommand::Bind(topic(), binding.clone())),
            vec![22, 2, 1, b't', 14, 10, 1, 7, 18, 2, 1, b'#', 26, 5, 1, 1, b'k', 1, b'v'],
        ),
        (
            Command::Topic(TopicCommand::Unbind(topic(), binding)),
            vec![22, 3, 1, b't', 14, 10, 1, 7, 18, 2, 1, b'#', 26, 5, 1, 1, b'k', 1, b'v'],
        ),
        (Command::ChangeRows(rows), vec![23, 2, 0, 1, b'a', 1, 3, b'r', b'o', b'w', 2, 1, b'7', 0]),
        (Command::LimitRetainedResults { bytes: 300 }, vec![24, 0xac, 2]),
        (Command::SetClock { offset: ClockOffset(-2) }, vec![25, 3]),
        (Command::RaiseVersion(bbq_types::ClusterVersion(18)), vec![38, 18]),
        (
            Command::Topic(TopicCommand::Update(
                topic(),
                bbq_types::TopicSettings { discard_unroutable: true },
            )),
            vec![22, 4, 1, b't', 3, 10, 1, 1],
        ),
        (
            Command::Reschedule { queue: QUEUE, due_times: vec![(Sequence(8), Timestamp(9))] },
            vec![39, 7, 1, 8, 9],
        ),
        (Command::ConfirmDates, vec![40]),
        (
            Command::SetHold {
                queue: QUEUE,
                name: FairnessKey::MIN,
                hold: bbq_types::Hold { group: bbq_types::Group::Kind("k".into()), pause: None, rate: None },
            },
            vec![42, 7, 1, 5, 10, 3, 0, 1, b'k'],
        ),
        (Command::ChargeRates { queue: QUEUE, groups: vec![FairnessKey::MIN; 2] }, vec![43, 7, 2, 1, 1]),
        (Command::FireTimers { limit: 100 }, vec![26, 100]),
    ]
}

fn golden_commands() -> Vec<Golden> {
    [queue_commands(), publish_commands(), lease_commands(), message_commands(), other_commands()].concat()
}

fn commands() -> Vec<Command> {
    golden_commands().into_iter().map(|(command, _)| command).collect()
}

/// The first byte of each command's encoding.
fn golden_tags() -> BTreeSet<u8> {
    golden_commands().iter().map(|(_, golden)| golden[0]).collect()
}

fn encode(now: u64, commands: &[Command]) -> Bytes {
    let mut entry = EntryBuilder::new(Timestamp(now));
    commands.iter().for_each(|command| entry.push(command));
    entry.into_payload()
}

#[test]
fn commands_match_golden_bytes_and_round_trip() {
    let mut golden_entry = vec![1, 0, 0, 0, 0, 0, 0, 1, 2];
    for (command, golden) in golden_commands() {
        assert_eq!(derived::encode(&command), golden, "{command:?}");
        golden_entry.extend(golden);
    }
    let entry = encode(0x0102, &commands());
    assert_eq!(entry, golden_entry);
    assert_eq!(decode(&entry), Ok((Timestamp(0x0102), commands())));
}

#[test]
fn every_variant_of_command_has_golden_bytes() {
    let tags = golden_tags();
    for tag in 0..0x80 {
        // Only a variant that exists is complete, or goes on to look for its fields.
        let exists =
            matches!(derived::decode::<Command>(&[tag]), Ok(_) | Err(Malformed("unexpected end of data")));
        assert_eq!(tags.contains(&tag), exists, "variant {tag}");
    }
}

#[test]
fn a_truncated_command_is_rejected() {
    for command in commands() {
        let entry = encode(1, std::slice::from_ref(&command));
        assert!((10..entry.len()).all(|cut| decode(&entry.slice(..cut)).is_err()), "{command:?}");
    }
}

#[test]
fn an_index_beyond_a_page_and_an_invalid_row_are_rejected() {
    let labels = RowChange { key: RowKey::labels(QUEUE), value: Some("not labels".into()) };
    for command in [page_in(513), Command::ChangeRows(vec![labels])] {
        assert!(decode(&encode(1, &[command])).is_err());
    }
}

#[test]
fn builder_reports_its_length_and_emptiness() {
    let mut entry = EntryBuilder::new(Timestamp(1));
    assert!(entry.is_empty());
    entry.push(&Command::StartEpoch { limit: u32::MAX, grace: Millis(0) });
    assert!(!entry.is_empty());
    assert_eq!(entry.len_bytes(), entry.into_record().len());
}

#[test]
fn commands_do_not_keep_the_entry_in_memory() {
    let entry = encode(1, &commands());
    let (_, decoded) = decode(&entry).unwrap();
    assert!(!decoded.is_empty() && entry.is_unique());
}

#[test]
fn only_small_neighbouring_contents_share_a_buffer() {
    let sizes = [100, 100, Content::SHARED_BUFFER_BYTES_MAX];
    let messages = sizes.map(|size| Content(vec![7; size].into())).to_vec();
    let (_, decoded) = decode(&encode(1, &[Command::Publish(Publication::to(QUEUE, messages))])).unwrap();
    let [Command::Publish(Publication { messages, .. })] = &decoded[..] else { panic!("{decoded:?}") };
    let has_own_buffer: Vec<_> = messages.iter().map(|Content(bytes)| bytes.is_unique()).collect();
    assert_eq!(has_own_buffer, [false, false, true]);
}

#[test]
fn no_input_makes_decoding_panic() {
    let encoded = encode(1, &commands());
    for cut in 0..encoded.len() {
        _ = decode(&encoded.slice(..cut));
    }
    for at in 0..encoded.len() {
        for value in [0, 1, 0x7f, 0x80, 0xff] {
            let mut bytes = encoded.to_vec();
            bytes[at] = value;
            _ = decode(&bytes.into());
        }
    }
    // `every_variant_of_command_has_golden_bytes` keeps these tags complete.
    let tags = golden_tags();
    for (seed, &tag) in (0..20_000_u64).zip(tags.iter().cycle()) {
        let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
        let bytes: Vec<u8> = (0..8).flat_map(random).collect();
        let entry = [&[1, 0, 0, 0, 0, 0, 0, 0, 0, tag][..], &bytes].concat();
        _ = decode(&entry.into());
    }
}
