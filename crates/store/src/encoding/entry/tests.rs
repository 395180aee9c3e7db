use bbq_types::{
    Attempt, Consumer, Content, Durability, Epoch, Fanout, IdempotencyKey, LeaseCandidate, LeaseOwner,
    LeaseRef, MoveEntry, MoveKind, MoveTarget, OrderingKey, Priority, ProducerId, ProducerName,
    ProducerRequest, Publication, QueueSettings, SessionId, TopicCommand, TransactionId, TransactionName,
};

use super::*;

fn candidate(
    sequence: u64,
    terms: Option<u32>,
    priority: Priority,
    key: Option<OrderingKey>,
) -> LeaseCandidate {
    LeaseCandidate {
        sequence: Sequence(sequence),
        size: 2,
        terms_index: terms,
        priority,
        key,
        fairness_key: None,
    }
}

fn moved(sequence: u64, priority: Priority, key: Option<OrderingKey>, to: Option<MoveTarget>) -> MoveEntry {
    let size = u32::try_from(sequence).unwrap() + 1;
    MoveEntry { sequence: Sequence(sequence), size, priority, key, target: to }
}

fn lease_ref(sequence: u64) -> LeaseRef {
    LeaseRef { sequence: Sequence(sequence), attempt: Attempt(2), epoch: Epoch(3) }
}

/// At least one command of most kinds. The session test below covers the rest.
fn commands() -> Vec<Command> {
    let queue = QueueId(7);
    let settings = QueueSettings {
        durability: Durability::Buffered,
        lease_duration: Duration(300),
        ..QueueSettings::default()
    };
    let arrival = MoveTarget { queue: QueueId(8), content: Content(Bytes::from_static(b"yo")) };
    let consumer = Consumer { name: "n".into(), peer: "p".into(), transport: "h3".into(), session: None };
    vec![
        Command::StartEpoch { limit: 9, grace: Duration(0) },
        Command::CreateQueue { name: "a/b".parse().unwrap(), settings: settings.clone() },
        Command::DeleteQueue { queue },
        Command::PurgeQueue { queue },
        Command::Publish(Publication::to(
            queue,
            vec![Content(Bytes::from_static(b"hi")), Content(Bytes::new())],
        )),
        Command::Lease {
            queue,
            terms: vec![LeaseTerms {
                lease_owner: LeaseOwner::Receive(LeaseOwnerId(9)),
                duration: Duration(1000),
                consumer: Arc::new(consumer),
            }],
            candidates: vec![candidate(300, Some(0), Priority::default(), None)],
        },
        Command::Ack { queue, lease_refs: vec![lease_ref(1), lease_ref(2)] },
        Command::Nack {
            queue,
            lease_refs: vec![lease_ref(u64::MAX)],
            retry: Retry::After(Duration(300)),
            reason: "no".into(),
        },
        Command::Nack { queue, lease_refs: vec![lease_ref(1)], retry: Retry::Unstarted, reason: "".into() },
        Command::Extend { queue, lease_refs: vec![lease_ref(4)], duration: Duration(5) },
        Command::Release { queue, lease_owner: LeaseOwnerId(6), ended_by: StreamEnd::Consumer, limit: 7 },
        Command::ReleaseOldStreams { limit: 3, sessions: false },
        Command::PurgeUntracked { queue },
        Command::PurgeTracked { queue, from: Sequence(2), until: Sequence(9), limit: 5 },
        Command::FireTimers { limit: 100 },
        Command::Drop {
            queue,
            candidates: vec![MessageRef { sequence: Sequence(300), size: 2, priority: Priority::MAX }],
        },
        Command::Expire {
            queue,
            candidates: vec![MessageRef { sequence: Sequence(300), size: 2, priority: Priority::MAX }],
        },
        Command::DeleteMessages {
            queue,
            candidates: vec![MessageRef { sequence: Sequence(300), size: 2, priority: Priority::MAX }],
        },
        Command::Promote { queue, sequences: vec![Sequence(1), Sequence(300)] },
        Command::Prune { limit: 101 },
        Command::SetClock { offset: ClockOffset(-2) },
        Command::Lease {
            queue,
            terms: Vec::new(),
            candidates: vec![candidate(3, Some(1), Priority::MAX, None)],
        },
        Command::Lease {
            queue,
            terms: Vec::new(),
            candidates: vec![
                candidate(3, Some(1), Priority::default(), Some(OrderingKey([4, 5]))),
                candidate(4, None, Priority::default(), Some(OrderingKey([6, 7]))),
                candidate(5, Some(0), Priority::MAX, None),
            ],
        },
        Command::UpdateQueue { queue, settings },
        Command::Move {
            queue,
            kind: MoveKind::Ready,
            messages: vec![
                moved(1, Priority::MAX, None, None),
                moved(2, Priority::default(), None, Some(arrival.clone())),
            ],
        },
        Command::Move {
            queue,
            kind: MoveKind::Ready,
            messages: vec![
                moved(1, Priority::default(), Some(OrderingKey([1, 2])), None),
                moved(2, Priority::default(), None, Some(arrival.clone())),
            ],
        },
        Command::Move {
            queue,
            kind: MoveKind::Selected,
            messages: vec![moved(2, Priority::default(), None, Some(arrival))],
        },
        Command::Topic(TopicCommand::Create("a/t".parse().unwrap())),
        Command::Topic(TopicCommand::Delete("t".parse().unwrap())),
        Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding())),
        Command::Topic(TopicCommand::Unbind("t".parse().unwrap(), binding())),
        Command::Publish(Publication {
            id: Some(IdempotencyKey::Transaction(transaction())),
            acks: vec![(queue, vec![lease_ref(1)])],
            messages: vec![Content(Bytes::from_static(b"hi")), Content(Bytes::new())],
            fanouts: [Fanout { queue, from: 0, count: 2 }, Fanout { queue: QueueId(8), from: 1, count: 1 }]
                .into_iter()
                .collect(),
            publisher: bbq_types::PublisherName::new("me").unwrap(),
            new_backlogs_max: None,
        }),
        Command::Publish(Publication {
            id: Some(IdempotencyKey::Producer(call())),
            ..Publication::default()
        }),
    ]
}

fn call() -> ProducerRequest {
    let producer = ProducerName { owner: "me".into(), id: ProducerId([1, 2]) };
    ProducerRequest { producer, request_sequence: 300, first_unconfirmed_sequence: 4, request_hash: 9 }
}

fn transaction() -> TransactionId {
    let name = TransactionName { namespace: "n".into(), owner: "me".into(), id: "x".into() };
    TransactionId { name: name.into(), request_hash: [1, 2] }
}

fn binding() -> bbq_types::Binding {
    bbq_types::Binding {
        queue: QueueId(7),
        pattern: "a.#".parse().unwrap(),
        attributes: [("k".to_owned(), "v".to_owned())].into(),
    }
}

fn encode(now: u64, commands: &[Command]) -> Bytes {
    let mut entry = EntryBuilder::new(Timestamp(now));
    commands.iter().for_each(|command| entry.push(command));
    Bytes::from(entry.into_record()).slice(RECORD_HEADER_BYTES..)
}

#[test]
fn the_limit_on_retained_results_matches_golden_bytes_and_round_trips() {
    let commands = vec![Command::LimitRetainedResults { bytes: 300 }];
    let bytes = encode(1, &commands);
    assert_eq!(bytes[9..], [40, 0xac, 2]);
    assert_eq!(decode(&bytes), Ok((Timestamp(1), commands)));
}

#[test]
fn commands_match_golden_bytes_and_round_trip() {
    let bytes = encode(0x0102, &commands());
    let golden: [&[u8]; 39] = [
        &[1, 0, 0, 0, 0, 0, 0, 1, 2],
        &[11, 9, 0],
        &[20, 3, b'a', b'/', b'b', 5, 3, 1, 4, 0xac, 2],
        &[22, 7],
        &[23, 7],
        &[1, 0, 0, 1, 7, 0, 2, 0, 2, 2, b'h', b'i', 0],
        &[2, 7, 1, 2, 9, 0xe8, 7, 1, b'n', 1, b'p', 2, b'h', b'3', 1, 0xac, 2, 2, 1, 0],
        &[3, 7, 2, 1, 2, 3, 2, 2, 3],
        &[4, 7, 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 2, 3, 1, 0xac, 2, 2, b'n', b'o'],
        &[4, 7, 1, 1, 2, 3, 3, 0],
        &[5, 7, 1, 4, 2, 3, 5],
        &[6, 7, 6, 1, 7],
        &[12, 3, 0],
        &[24, 7],
        &[25, 7, 2, 9, 5],
        &[13, 100],
        &[9, 7, 1, 0xac, 2, 2, 9],
        &[10, 7, 1, 0xac, 2, 2, 9],
        &[16, 7, 1, 0xac, 2, 2, 9],
        &[17, 7, 2, 1, 0xac, 2],
        &[14, 101],
        &[15, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xfe],
        &[2, 7, 0, 1, 3, 2, 2, 9],
        &[
            2, 7, 0, 3, 3, 2, 2, 16, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 5, 4, 2, 0, 16, 0, 0, 0, 0,
            0, 0, 0, 6, 0, 0, 0, 0, 0, 0, 0, 7, 5, 2, 1, 9,
        ],
        &[21, 7, 5, 3, 1, 4, 0xac, 2],
        &[8, 7, 1, 2, 1, 2, 9, 0, 2, 3, 0, 1, 8, 2, b'y', b'o'],
        &[
            8, 7, 1, 2, 1, 2, 16, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 2, 3, 0, 1, 8, 2, b'y',
            b'o',
        ],
        &[8, 7, 2, 1, 2, 3, 0, 1, 8, 2, b'y', b'o'],
        &[30, 3, b'a', b'/', b't'],
        &[31, 1, b't'],
        &[32, 1, b't', 7, 3, b'a', b'.', b'#', 1, 1, b'k', 1, b'v'],
        &[33, 1, b't', 7, 3, b'a', b'.', b'#', 1, 1, b'k', 1, b'v'],
        &[1, 2, 1, b'n', 2, b'm', b'e', 1, b'x', 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2],
        &[1, 7, 1, 1, 2, 3],
        &[2, 7, 0, 2, 8, 1, 1, 2, b'm', b'e'],
        &[2, 2, b'h', b'i', 0],
        &[1, 1, 2, b'm', b'e', 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2],
        &[0xac, 2, 4, 0, 0, 0, 0, 0, 0, 0, 9],
        &[0, 0, 0, 0],
    ];
    assert_eq!(bytes, golden.concat());
    assert_eq!(decode(&bytes), Ok((Timestamp(0x0102), commands())));
}

#[test]
fn a_quota_namespace_matches_golden_bytes_and_round_trips() {
    let commands = vec![Command::SetQuotaNamespace { queue: QueueId(7), namespace: "a".into() }];
    let bytes = encode(1, &commands);
    assert_eq!(bytes[9..], [50, 7, 1, b'a']);
    assert_eq!(decode(&bytes), Ok((Timestamp(1), commands)));
}

#[test]
fn labels_match_golden_bytes_and_round_trip() {
    let labels = bbq_types::Labels::new([("a".into(), "b".into())].into()).unwrap();
    let commands = vec![Command::SetLabels { queue: QueueId(7), labels }];
    let bytes = encode(1, &commands);
    assert_eq!(bytes[9..], [51, 7, 1, 1, b'a', 1, b'b']);
    assert_eq!(decode(&bytes), Ok((Timestamp(1), commands)));
}

#[test]
fn session_commands_match_golden_bytes_and_round_trip() {
    let (queue, lease_owner) = (QueueId(7), LeaseOwnerId(6));
    let session = Some(SessionId([1, 2]));
    let consumer = Consumer { transport: "h2".into(), session, ..Consumer::default() };
    let terms = LeaseTerms {
        lease_owner: LeaseOwner::Stream(lease_owner),
        duration: Duration(3),
        consumer: consumer.into(),
    };
    let commands = [
        Command::StartEpoch { limit: 9, grace: Duration(5) },
        Command::ReleaseOldStreams { limit: 3, sessions: true },
        Command::Release { queue, lease_owner, ended_by: StreamEnd::Server, limit: 1 },
        Command::Detach { queue, lease_owner, ended_by: StreamEnd::Consumer, wait: Duration(300), limit: 2 },
        Command::Nack {
            queue,
            lease_refs: vec![lease_ref(1)],
            retry: Retry::Snooze(Duration(9)),
            reason: "".into(),
        },
        Command::Resume { queue, terms, lease_refs: vec![lease_ref(8)] },
    ];
    let bytes = encode(1, &commands);
    let golden: [&[u8]; 10] = [
        &[1, 0, 0, 0, 0, 0, 0, 0, 1],
        &[11, 9, 5],
        &[12, 3, 1],
        &[6, 7, 6, 0, 1],
        &[18, 7, 6, 1, 0xac, 2, 2],
        &[4, 7, 1, 1, 2, 3, 4, 9, 0],
        &[7, 7, 1, 6, 3, 0, 0, 35],
        b"h2 0000000000000001",
        b"0000000000000002",
        &[1, 8, 2, 3],
    ];
    assert_eq!(bytes, golden.concat());
    assert_eq!(decode(&bytes), Ok((Timestamp(1), commands.to_vec())));
}

#[test]
fn builder_reports_its_length_and_emptiness() {
    let mut entry = EntryBuilder::new(Timestamp(1));
    assert!(entry.is_empty());
    entry.push(&Command::StartEpoch { limit: u32::MAX, grace: Duration(0) });
    assert!(!entry.is_empty());
    assert_eq!(entry.len_bytes(), entry.into_record().len());
}

#[test]
fn contents_do_not_keep_the_entry_in_memory() {
    let bytes = encode(1, &commands()[4..5]);
    let (_, decoded) = decode(&bytes).unwrap();
    let Command::Publish(Publication { messages, .. }) = &decoded[0] else { panic!("{decoded:?}") };
    assert!(!messages.is_empty() && bytes.is_unique());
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
    for seed in 0..20_000_u64 {
        let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
        let bytes: Vec<u8> = (0..8).flat_map(random).collect();
        let entry = [&[1, 0, 0, 0, 0, 0, 0, 0, 0, bytes[0] % 34][..], &bytes[1..]].concat();
        _ = decode(&entry.into());
    }
}

#[test]
fn creating_a_dead_letter_queue_matches_golden_bytes_and_round_trips() {
    let commands = [Command::CreateDeadLetterQueue { queue: QueueId(7) }];
    let bytes = encode(1, &commands);
    assert_eq!(bytes[9..], [29, 7]);
    assert_eq!(read_command(&mut Input::new(&bytes[9..]), &bytes), Ok(commands[0].clone()));
}

#[test]
fn paging_commands_match_golden_bytes_and_round_trip() {
    let (queue, page, summary) = (QueueId(7), bbq_types::PageId(6), bbq_types::PageSummary::default());
    let commands = [
        Command::PageOut { queue, sequences: vec![Sequence(300), Sequence(2)] },
        Command::PageIn(bbq_types::PageIn { queue, page, entries: Vec::new(), summary }),
    ];
    let bytes = encode(1, &commands);
    assert_eq!(bytes[9..], [&[26, 7, 2, 0xac, 2, 2, 27, 7, 6][..], &[0; 13]].concat());
    assert_eq!(decode(&bytes), Ok((Timestamp(1), commands.to_vec())));
}
