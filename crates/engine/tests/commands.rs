//! Tests of commands that no client can cause at will: invalid or outdated ones, and single
//! steps of long operations. The broker's scripts cover what a client can see.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::str::FromStr as _;
use std::sync::Arc;

use bbq_engine::{Effects, Engine, Outcome, PublishError, RouteBudget, RouteError, TopicOutcome};
use bbq_types::{
    Attributes, BINDINGS_MAX, Binding, ClusterVersion, Command, Consumer, Content, DeliveryMode, Envelope,
    Fanout, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, Millis, Ordering,
    PackedAttributes, Priority, Publication, QueueId, QueueName, QueueSettings, Retry, Sequence, SessionId,
    StreamEnd, Timestamp, TopicCommand,
};

const QUEUE: QueueId = QueueId(0);
const NONE: [u64; 0] = [];

/// A budget of `copies` messages, with unlimited comparisons.
fn budget(copies: u64) -> RouteBudget {
    RouteBudget { copies, comparisons: u64::MAX }
}

fn stream_terms(stream: u64, session: u64) -> LeaseTerms {
    let consumer = Arc::new(Consumer { session: Some(SessionId([session, 0])), ..Consumer::default() });
    LeaseTerms {
        lease_owner: LeaseOwner::Stream(LeaseOwnerId(stream)),
        duration: Millis::seconds(30),
        consumer,
        is_final: false,
    }
}

struct Fixture {
    engine: Engine,
    effects: Effects,
    now: Timestamp,
    /// The content of the last publish.
    content: Content,
}

impl Fixture {
    fn new(queues: &[&str]) -> Self {
        let mut fixture = Self {
            engine: Engine::default(),
            effects: Effects::default(),
            now: Timestamp(1),
            content: Content("".into()),
        };
        for name in queues {
            fixture.apply(Command::CreateQueue {
                name: name.parse().unwrap(),
                settings: QueueSettings::default(),
            });
        }
        fixture.apply(Command::Topic(TopicCommand::Create("t".parse().unwrap())));
        fixture
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.engine.apply(self.now, command, &mut self.effects)
    }

    /// An engine with one queue, which holds `count` messages with this envelope.
    fn with_messages(settings: QueueSettings, envelope: &Envelope, count: usize) -> Self {
        let mut fixture = Self::new(&[]);
        fixture.apply(Command::CreateQueue { name: "q".parse().unwrap(), settings });
        fixture.publish(envelope, count);
        fixture
    }

    fn publish(&mut self, envelope: &Envelope, count: usize) {
        self.content = Content::new(envelope, b"m");
        self.apply(Command::Publish(Publication::to(QUEUE, vec![self.content.clone(); count])));
    }

    /// Asks for leases, whether or not the messages are available, and returns those that are granted.
    fn lease(&mut self, stream: u64, sequences: &[u64]) -> Vec<u64> {
        self.lease_on(stream_terms(stream, stream), sequences)
    }

    fn lease_on(&mut self, terms: LeaseTerms, sequences: &[u64]) -> Vec<u64> {
        let candidate = |&sequence: &u64| LeaseCandidate {
            sequence: Sequence(sequence),
            size: self.content.size(),
            terms_index: Some(0),
            priority: Priority::default(),
            key: self.content.envelope().and_then(|envelope| envelope.key),
            fairness_key: None,
        };
        let candidates = sequences.iter().map(candidate).collect();
        let outcome = self.apply(Command::Lease { queue: QUEUE, terms: vec![terms], candidates });
        self.engine.verify();
        let Outcome::Leased(leases) = outcome else { panic!("a lease gave {outcome:?}") };
        leases.iter().map(|lease| lease.sequence.0).collect()
    }
}

#[test]
fn a_lease_command_skips_unavailable_messages() {
    for delivery in [DeliveryMode::AtLeastOnce, DeliveryMode::AtMostOnce] {
        let settings = QueueSettings::defaults_for(Ordering::Unordered, delivery);
        let mut fixture = Fixture::with_messages(settings, &Envelope::default(), 4);
        assert_eq!(fixture.lease(1, &[2]), NONE, "the cursor cannot skip a message");
        assert_eq!(fixture.lease(1, &[1, 1]), [1]);
        assert_eq!(fixture.lease(1, &[1, 2]), [2]);
        assert_eq!(fixture.lease(1, &[4, 3, 0, 9]), [3]);
    }
}

#[test]
fn a_lease_command_skips_paused_and_delayed_messages() {
    let plain = Envelope::default();
    let delayed = Envelope { delay: Millis::seconds(1), ..plain };
    for (settings, envelope) in [
        (QueueSettings { paused: true, ..QueueSettings::default() }, plain),
        (QueueSettings { delay: Millis::seconds(1), ..QueueSettings::default() }, plain),
        (QueueSettings::default(), delayed),
    ] {
        assert_eq!(Fixture::with_messages(settings, &envelope, 1).lease(1, &[1]), NONE);
    }
}

#[test]
fn a_lease_command_cannot_break_an_order() {
    for (ordering, key) in [(Ordering::Fifo, None), (Ordering::ByKey, Some(7_u128.into()))] {
        let settings = QueueSettings::defaults_for(ordering, DeliveryMode::AtLeastOnce);
        let mut fixture = Fixture::with_messages(settings, &Envelope { key, ..Envelope::default() }, 3);
        assert_eq!(fixture.lease(1, &[2, 1, 3]), [1]);
        assert_eq!(fixture.lease(2, &[2]), NONE);
        assert_eq!(fixture.lease(1, &[3]), NONE);
        assert_eq!(fixture.lease(1, &[2, 3]), [2, 3]);
    }
}

/// Consumers lease, lose and take back the messages of one ordering group at random. `Engine::verify` checks
/// after each step that one of them holds the group.
#[test]
fn no_sequence_of_late_calls_gives_an_ordering_group_two_owners() {
    for seed in 0..1000 {
        let (ordering, key) = [(Ordering::Fifo, None), (Ordering::ByKey, Some(7_u128.into()))][seed % 2];
        let settings = QueueSettings::defaults_for(ordering, DeliveryMode::AtLeastOnce);
        let settings = QueueSettings { retry_backoff: None, max_attempts: 0, ..settings };
        let mut fixture = Fixture::with_messages(settings, &Envelope { key, ..Envelope::default() }, 3);
        for step in 1..=40 {
            let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, step));
            take_random_step(&mut fixture, step, random.to_le_bytes());
            fixture.engine.verify();
        }
    }
}

/// `id` is unique, and names the lease owner if the step makes a new one.
fn take_random_step(fixture: &mut Fixture, id: u64, [kind, subset, choice, ..]: [u8; 8]) {
    let queue = QUEUE;
    let tracked = fixture.engine.queue(queue).unwrap().tracked();
    let lease_refs: Vec<_> = tracked
        .filter(|(sequence, _)| subset >> sequence.0 & 1 == 1)
        .map(|(&sequence, state)| LeaseRef { sequence, attempt: state.attempt, epoch: state.epoch })
        .collect();
    let sequences = &[1, 2, 3][..=usize::from(choice % 3)];
    let terms = stream_terms(id, u64::from(choice % 2));
    let lease_owner = fixture.engine.any_stream_owner(queue).map_or(LeaseOwnerId(0), |(_, owner)| owner);
    let end = StreamEnd::Crash;
    let limit = 1 + u32::from(choice % 3);
    let wait = Millis::seconds(10);
    let command = match kind % 32 {
        0..=3 => return drop(fixture.lease_on(terms, sequences)),
        4..=7 => {
            let lease_owner = LeaseOwner::Receive(LeaseOwnerId(id));
            let terms = LeaseTerms { lease_owner, consumer: Arc::default(), ..terms };
            return drop(fixture.lease_on(terms, sequences));
        }
        8..=15 => {
            fixture.now = fixture.now.after(Millis::seconds(60));
            Command::FireTimers { limit }
        }
        16..=24 => {
            Command::Extend { queue, lease_refs, duration: Some(Millis::seconds(30 * u64::from(limit))) }
        }
        25 | 26 => Command::Resume { queue, terms, lease_refs },
        27 => {
            let retry =
                [Retry::Backoff, Retry::Unstarted, Retry::After(wait), Retry::Never][usize::from(choice % 4)];
            Command::Nack { queue, lease_refs, retry, reason: "".into() }
        }
        28 => Command::Ack { queue, lease_refs: lease_refs.into_iter().take(1).collect() },
        29 => Command::Release { queue, lease_owner, end, limit },
        30 => Command::Detach { queue, lease_owner, end, wait, limit },
        _ => Command::StartEpoch { limit, grace: wait },
    };
    fixture.apply(command);
}

/// Otherwise another consumer could get a message while earlier ones are still leased.
#[test]
fn an_ordered_queue_is_released_from_the_back() {
    let settings = QueueSettings::defaults_for(Ordering::Fifo, DeliveryMode::AtLeastOnce);
    let mut fixture = Fixture::with_messages(settings, &Envelope::default(), 3);
    fixture.lease(1, &[1, 2, 3]);
    for _ in 0..3 {
        assert_eq!(fixture.lease(2, &[1, 2, 3]), NONE);
        let lease_owner = LeaseOwnerId(1);
        let step = Command::Release { queue: QUEUE, lease_owner, end: StreamEnd::Crash, limit: 1 };
        assert_eq!(fixture.apply(step), Outcome::Requeued { messages: 1 });
    }
    assert_eq!(fixture.lease(2, &[1, 2, 3]), [1, 2, 3]);
}

#[test]
fn detaching_a_session_and_firing_timers_keep_to_their_limits() {
    let mut fixture = Fixture::with_messages(QueueSettings::default(), &Envelope::default(), 3);
    fixture.lease(1, &[1, 2, 3]);
    for messages in [2, 1, 0] {
        let step = Command::Detach {
            queue: QUEUE,
            lease_owner: LeaseOwnerId(1),
            end: StreamEnd::Crash,
            wait: Millis::default(),
            limit: 2,
        };
        assert_eq!(fixture.apply(step), Outcome::Detached { messages });
    }
    for messages in [2, 1, 0] {
        assert_eq!(fixture.apply(Command::FireTimers { limit: 2 }), Outcome::Requeued { messages });
    }
}

#[test]
fn a_purge_in_steps_forgets_the_id_of_a_message_whose_lease_ends_before_its_step() {
    let settings = QueueSettings { deduplication_window: Millis::seconds(600), ..QueueSettings::default() };
    let envelope = Envelope { deduplication: Some(1_u128.into()), ..Envelope::default() };
    let mut fixture = Fixture::with_messages(settings, &envelope, 1);
    fixture.lease(1, &[1]);
    fixture.apply(Command::PurgeUntracked { queue: QUEUE });
    let lease_owner = LeaseOwnerId(1);
    fixture.apply(Command::Release { queue: QUEUE, lease_owner, end: StreamEnd::Server, limit: 1 });
    fixture.apply(Command::PurgeTracked { queue: QUEUE, from: Sequence(0), until: Sequence(2), limit: 1 });
    fixture.publish(&envelope, 1);
    assert_eq!(fixture.lease(1, &[1, 2]), [2]);
}

#[test]
fn an_invalid_fanout_rejects_the_whole_publication() {
    let mut fixture = Fixture::new(&["q"]);
    let messages = vec![Content("x".into()), Content("y".into())];
    let fanout = |queue, from, count| Fanout { queue: QueueId(queue), from, count };
    for bad in [fanout(9, 0, 1), fanout(0, 1, 2), fanout(0, 2, 0), fanout(0, u32::MAX, u32::MAX)] {
        let fanouts = [fanout(0, 0, 2), bad].into_iter().collect();
        let publication = Publication { messages: messages.clone(), fanouts, ..Publication::default() };
        let outcome = fixture.apply(Command::Publish(publication));
        assert_eq!(outcome, Outcome::PublishFailed(PublishError::NoQueue), "{bad:?}");
    }
    assert_eq!(fixture.engine.queue(QueueId(0)).unwrap().depth().ready, 0);
    assert!(fixture.effects.changes.is_empty());
}

#[test]
fn the_number_of_bindings_is_limited() {
    let mut fixture = Fixture::new(&["q"]);
    let bind = |number: usize| {
        let attributes = Attributes::from([("n".to_owned(), number.to_string())]);
        let binding = Binding { queue: QueueId(0), pattern: "#".parse().unwrap(), attributes };
        Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding))
    };
    for number in 0..BINDINGS_MAX {
        assert_eq!(fixture.apply(bind(number)), Outcome::Topic(TopicOutcome::Done));
    }
    assert_eq!(fixture.apply(bind(BINDINGS_MAX)), Outcome::Topic(TopicOutcome::Full));
    assert_eq!(fixture.apply(bind(7)), Outcome::Topic(TopicOutcome::Unchanged));
    fixture.engine.verify();
}

#[test]
fn consecutive_messages_for_a_queue_share_one_fanout() {
    let mut fixture = Fixture::new(&["q", "r"]);
    let topic = "t".parse().unwrap();
    let bind = |queue, key: &str| {
        let attributes = Attributes::from([("k".to_owned(), key.to_owned())]);
        let binding = Binding { queue: QueueId(queue), pattern: "".parse().unwrap(), attributes };
        Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding))
    };
    for command in [bind(0, "a"), bind(1, "a"), bind(1, "b")] {
        fixture.apply(command);
    }
    let messages: Vec<_> = ["a", "a", "b", "c", "a"]
        .map(|key| PackedAttributes::from(&Attributes::from([("k".to_owned(), key.to_owned())])))
        .into();
    let key = "x".parse().unwrap();
    let fanout = |queue, from, count| Fanout { queue: QueueId(queue), from, count };
    let expected = vec![fanout(0, 0, 2), fanout(0, 4, 1), fanout(1, 0, 3), fanout(1, 4, 1)];
    assert_eq!(fixture.engine.route(&topic, &key, &messages, &mut budget(7)), Ok(expected));
    assert!(fixture.engine.route(&topic, &key, &messages, &mut budget(6)).is_err());
}

/// Each binding matches nine attributes of the messages and fails on the tenth.
#[test]
fn near_matches_are_charged_to_the_comparison_budget() {
    let mut fixture = Fixture::new(&["q"]);
    let attributes = |last: usize| {
        let common = (0..9).map(|number| (format!("a{number}"), "same".to_owned()));
        common.chain([("z".to_owned(), last.to_string())]).collect::<Attributes>()
    };
    for number in 1..=100 {
        let binding =
            Binding { queue: QueueId(0), pattern: "".parse().unwrap(), attributes: attributes(number) };
        fixture.apply(Command::Topic(TopicCommand::Bind("t".parse().unwrap(), binding)));
    }
    let topic = "t".parse().unwrap();
    let key = "x".parse().unwrap();
    let route = |messages: usize, comparisons| {
        let messages = vec![PackedAttributes::from(&attributes(0)); messages];
        fixture.engine.route(&topic, &key, &messages, &mut RouteBudget { copies: 10, comparisons })
    };
    // 2,000 comparisons for two messages, plus a few for the pattern.
    assert_eq!(route(2, 2010), Ok(Vec::new()));
    assert_eq!(route(3, 2010), Err(RouteError::TooManyComparisons));
}

#[test]
fn queues_are_listed_in_name_order_from_a_starting_point() {
    let mut engine = Engine::default();
    for name in ["b", "team/a", "a", "c"] {
        let name = QueueName::from_str(name).unwrap();
        let command = Command::CreateQueue { name, settings: QueueSettings::default() };
        engine.apply(Timestamp(1), command, &mut Effects::default());
    }
    let from =
        |first| engine.queues_from(first).map(|queue| queue.record().name.as_str()).collect::<Vec<_>>();
    assert_eq!(from(""), ["a", "b", "c", "team/a"]);
    assert_eq!(from("b"), ["b", "c", "team/a"]);
    assert_eq!(from("bb"), ["c", "team/a"]);
    assert_eq!(from("z"), [""; 0]);
}

#[test]
#[should_panic(expected = "time went back")]
fn time_does_not_go_back() {
    let mut engine = Engine::default();
    engine.apply(
        Timestamp(2),
        Command::StartEpoch { limit: u32::MAX, grace: Millis::default() },
        &mut Effects::default(),
    );
    engine.apply(
        Timestamp(2),
        Command::StartEpoch { limit: u32::MAX, grace: Millis::default() },
        &mut Effects::default(),
    );
    engine.apply(
        Timestamp(1),
        Command::StartEpoch { limit: u32::MAX, grace: Millis::default() },
        &mut Effects::default(),
    );
}

#[test]
fn the_cluster_version_never_falls() {
    let mut fixture = Fixture::new(&[]);
    assert_eq!(fixture.engine.version(), ClusterVersion::BASELINE);
    for (logged, expected) in [(90, 90), (80, 90), (91, 91)] {
        fixture.apply(Command::RaiseVersion(ClusterVersion(logged)));
        assert_eq!(fixture.engine.version(), ClusterVersion(expected));
    }
}
