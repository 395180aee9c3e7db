//! Histories written by hand, for the commands that scripts do not log and the limits that they do not reach.
//!
//! A constant that `Engine::apply` uses is part of a command's meaning. A history pins it by going beyond it.

use std::iter::repeat_n;

use bbq_types::{
    ClockOffset, ClusterVersion, Command, Content, DeadLetterLog, DeliveryMode, Envelope, Labels, MessageRef,
    Millis, MoveEntry, MoveKind, MoveTarget, Ordering, PRODUCER_RETENTION, ProducerId, ProducerName,
    ProducerRequest, Publication, QueueId, QueueSettings, Refusals, Retry, RowChange, RowKey, Sequence,
};
use bytes::Bytes;

use super::History;
use super::builder::{Builder, ConsumerKind, LEASE, QUEUE};

pub(super) fn all() -> Vec<History> {
    let mut histories = vec![
        housekeeping(),
        retained_results(),
        many_fairness_keys(),
        lanes_across_the_rise_to_20(),
        retries_across_the_rise_to_24(),
        full_pages(),
        delayed_runs(),
        scattered_dead_letters(),
    ];
    histories.extend(removals());
    histories.extend([DeliveryMode::AtMostOnce, DeliveryMode::AtLeastOnce].map(starts));
    let kinds = [ConsumerKind::Receive, ConsumerKind::PlainStream, ConsumerKind::Session(1)];
    for ordering in [Ordering::Fifo, Ordering::ByKey] {
        for first in kinds {
            histories.extend(kinds.map(|second| late_extensions(ordering, first, second)));
        }
    }
    histories
}

fn plain(count: usize) -> impl Iterator<Item = Envelope> {
    repeat_n(Envelope::default(), count)
}

fn nack(builder: &mut Builder, sequences: impl IntoIterator<Item = u64>, retry: Retry) {
    let lease_refs = builder.lease_refs(sequences);
    builder.log(Command::Nack { queue: QUEUE, lease_refs, retry, reason: "failed".into() });
}

fn housekeeping() -> History {
    let mut builder = Builder::new(QueueSettings::default());
    builder.log(Command::RaiseVersion(ClusterVersion::BASELINE));
    builder.log(Command::SetQuotaNamespace { queue: QUEUE, namespace: "team".into() });
    // The new queue's settings come from the binary.
    builder.log(Command::CreateDeadLetterQueue { queue: QUEUE });
    let now = builder.engine().record().now;
    for before in [now.after(LEASE), now] {
        builder.log(Command::EvictOutcomes { queue: QUEUE, before: before.into() });
    }
    for amount in [1000, u32::MAX, 1] {
        builder.log(Command::SkipEpochs(amount));
        builder.log(Command::StartEpoch { limit: 1, grace: LEASE });
        builder.log(Command::LimitOutcomes { bytes: amount.into() });
        builder.log(Command::SetClock { offset: ClockOffset(500 - i64::from(amount)) });
    }
    let labels = Labels::new([("team".to_owned(), "billing".to_owned())].into()).unwrap();
    let rows = [
        RowChange { key: RowKey::token("t"), value: Some(Bytes::from_static(b"token")) },
        RowChange {
            key: RowKey::schedule(&"s".parse().unwrap()),
            value: Some(Bytes::from_static(b"schedule")),
        },
        RowChange { key: RowKey::labels(QUEUE), value: labels.to_row() },
    ];
    builder.log(Command::ChangeRows(rows.to_vec()));
    builder.log(Command::ChangeRows(rows.clone().map(|row| RowChange { value: None, ..row }).into()));
    builder.log(Command::ChangeRows(rows.into()));
    builder.log(Command::DeleteQueue { queue: QUEUE });
    builder.finish("housekeeping")
}

/// Message 1 is leased, 2 ready again, 3 delayed and 4 dead. 5 to 7 are untracked, and 6 is deleted.
fn messages_in_every_state() -> Builder {
    let mut builder = Builder::new(QueueSettings::default());
    builder.log(Command::CreateDeadLetterQueue { queue: QUEUE });
    builder.publish(plain(7));
    builder.lease(ConsumerKind::Receive, 1..=4);
    nack(&mut builder, [2], Retry::Unstarted);
    nack(&mut builder, [3], Retry::After(LEASE));
    nack(&mut builder, [4], Retry::Never);
    builder.log(Command::DeleteMessages { queue: QUEUE, candidates: builder.message_refs([6]) });
    builder
}

/// Each command that removes messages meets a message in every state.
fn removals() -> Vec<History> {
    let queue = QUEUE;
    let candidates = messages_in_every_state().message_refs(1..=7);
    let to_entry = |&MessageRef { sequence, size, priority }: &MessageRef| {
        let target = MoveTarget { queue: QueueId(1), content: Content("moved".into()) };
        MoveEntry { sequence, size, priority, key: None, target: Some(target) }
    };
    let messages: Vec<_> = candidates.iter().map(to_entry).collect();
    let moves = [MoveKind::Dead, MoveKind::Ready, MoveKind::Selected, MoveKind::Expired]
        .map(|kind| Command::Move { queue, kind, messages: messages.clone() });
    let others = [
        Command::PurgeQueue { queue },
        Command::PurgeUntracked { queue },
        Command::PurgeTracked { queue, from: Sequence(1), until: Sequence(8), limit: 2 },
        Command::PurgeTracked { queue, from: Sequence(3), until: Sequence(4), limit: 8 },
        Command::Drop { queue, candidates: candidates.clone() },
        Command::Expire { queue, candidates: candidates.clone() },
        Command::DeleteMessages { queue, candidates: candidates.clone() },
        Command::DeleteExpired { queue, candidates: candidates.clone() },
        Command::DeadLetterLost { queue, candidates },
    ];
    let history = |command| {
        let mut builder = messages_in_every_state();
        builder.log(command);
        builder.finish("removal of messages in every state")
    };
    moves.into_iter().chain(others).map(history).collect()
}

/// Two consumers each have a lapsed lease in one ordering group, and both try to take theirs back.
fn late_extensions(ordering: Ordering, first: ConsumerKind, second: ConsumerKind) -> History {
    let mut builder = Builder::new(QueueSettings {
        ordering,
        retry_backoff: None,
        max_attempts: 0,
        ..QueueSettings::default()
    });
    let key = (ordering == Ordering::ByKey).then(|| 7_u128.into());
    builder.publish([Envelope { key, ..Envelope::default() }; 2]);
    let expire = |builder: &mut Builder| {
        builder.advance(LEASE);
        builder.log(Command::FireTimers { limit: 8 });
    };
    builder.lease(first, [1, 2]);
    expire(&mut builder);
    builder.lease(second, [1]);
    for order in [[2, 1], [1, 2]] {
        expire(&mut builder);
        for sequence in order {
            let lease_refs = builder.lease_refs([sequence]);
            builder.log(Command::Extend { queue: QUEUE, lease_refs, duration: Some(LEASE) });
        }
    }
    builder.finish(&format!("late extensions by {first:?} and {second:?} in a {ordering:?} queue"))
}

/// A worker starts one message twice and one after its lease has lapsed. Both leases then expire.
fn starts(delivery: DeliveryMode) -> History {
    let mut builder = Builder::new(QueueSettings::defaults_for(Ordering::ByKey, delivery));
    builder.publish([7_u128, 8].map(|key| Envelope { key: Some(key.into()), ..Envelope::default() }));
    builder.lease(ConsumerKind::Session(1), [1, 2]);
    for sequence in [1, 2] {
        let lease_refs = builder.lease_refs([sequence; 2]);
        builder.log(Command::Start { queue: QUEUE, lease_refs });
        builder.advance(LEASE);
        builder.log(Command::FireTimers { limit: 8 });
    }
    builder.finish(&format!("starts in a {delivery:?} queue"))
}

fn producer_request(producer: u64, request_sequence: u64) -> Command {
    let producer = ProducerName { owner: "owner".into(), id: ProducerId([0, producer]) };
    Command::Publish(Publication {
        id: Some(ProducerRequest {
            producer,
            request_sequence,
            first_unconfirmed_sequence: 1,
            request_hash: 0,
        }),
        refusals: vec![Refusals { reason: "QUEUE_FULL".to_owned(), indexes: vec![1] }],
        ..Publication::to(QUEUE, vec![Content("m".into())])
    })
}

/// Producers exceed their share and then their minimum, become too many, and expire.
fn retained_results() -> History {
    let mut builder = Builder::new(QueueSettings::default());
    builder.log(Command::LimitRetainedResults { bytes: 128 << 10 });
    builder.log_all((1..=600).map(|sequence| producer_request(sequence % 3, sequence)));
    builder.log(Command::LimitRetainedResults { bytes: 1 });
    builder.log(producer_request(0, 601));
    builder.log_all((3..400).map(|producer| producer_request(producer, 1)));
    builder.log(Command::LimitRetainedResults { bytes: 1 << 20 });
    builder.advance(Millis(PRODUCER_RETENTION.0 - 1));
    for (sequence, pause) in (1..).zip([0, 1, 998, 1]) {
        builder.advance(Millis(pause));
        builder.log(Command::Prune { limit: 5 });
        builder.log(producer_request(1000, sequence));
        builder.log(producer_request(1000 + sequence, 1));
    }
    builder.finish("retained results")
}

/// More keys than get a lane of their own or a counter, and then a heavy one.
fn many_fairness_keys() -> History {
    let mut builder = Builder::new(QueueSettings::default());
    let with_key = |key: u128| Envelope { fairness_key: Some(key.into()), ..Envelope::default() };
    builder.publish((1..=220).map(with_key));
    builder.publish(repeat_n(with_key(1000), 20));
    builder.finish("many fairness keys")
}

/// The same commands before and after the rise. From version 20 on, they reach each limit of `choose_lane`.
fn lanes_across_the_rise_to_20() -> History {
    let mut builder = Builder::at_version(ClusterVersion(19), QueueSettings::default());
    let with_key = |key: u64, delay: Millis| Envelope {
        fairness_key: Some(u128::from(key).into()),
        delay,
        ..Envelope::default()
    };
    let soon = Millis(59_999);
    let later = Millis::seconds(60);
    for first_key in [1000, 2000] {
        // The second time, the reminders of version 19 have all the lanes for distant messages.
        builder.publish((first_key..first_key + 140).map(|key| with_key(key, later)));
        let first = builder.queue().next_sequence().0;
        builder.publish((first_key + 200..first_key + 340).map(|key| with_key(key, Millis(0))));
        for delay in [Millis(0), soon, later] {
            builder.publish(repeat_n(with_key(1000, delay), 10));
            builder.publish([with_key(first_key + 500, delay)]);
        }
        builder.lease(ConsumerKind::Receive, first..first + 140);
        nack(&mut builder, first..first + 20, Retry::After(soon));
        nack(&mut builder, first + 20..first + 40, Retry::Snooze(later));
        nack(&mut builder, first + 40..first + 140, Retry::Unstarted);
        builder.log(Command::RaiseVersion(ClusterVersion(20)));
    }
    builder.log(Command::PurgeQueue { queue: QUEUE });
    for first_key in [3000, 4000] {
        builder.publish((first_key..first_key + 140).map(|key| with_key(key, later)));
        builder.publish((first_key + 200..first_key + 340).map(|key| with_key(key, soon)));
        builder.advance(later);
        builder.log(Command::FireTimers { limit: 1000 });
    }
    builder.finish("lanes across the rise to version 20")
}

/// The same commands before and after the rise. From version 24 on, a message keeps its earlier errors and the reason
/// of a snooze, and an operator's retries get their own lanes.
fn retries_across_the_rise_to_24() -> History {
    let settings = QueueSettings { max_attempts: 0, ..QueueSettings::default() };
    let mut builder = Builder::at_version(ClusterVersion(23), settings);
    let queue = QUEUE;
    for first in [1, 5] {
        let with_key = Envelope { fairness_key: Some(7_u128.into()), ..Envelope::default() };
        builder.publish([with_key, Envelope::default(), Envelope::default()]);
        for attempt in 0..7 {
            builder.lease(ConsumerKind::Receive, first..first + 2);
            let lease_refs = builder.lease_refs(first..first + 2);
            let reason = format!("{attempt}{}\nstack", "x".repeat(300)).into();
            builder.log(Command::Nack { queue, lease_refs, retry: Retry::After(LEASE), reason });
            builder.log(Command::Promote { queue, sequences: (first..first + 2).map(Sequence).collect() });
        }
        builder.lease(ConsumerKind::Receive, first + 1..first + 3);
        nack(&mut builder, [first + 1], Retry::Snooze(LEASE));
        nack(&mut builder, [first + 2], Retry::Never);
        let MessageRef { sequence, size, priority } = builder.message_refs([first + 2])[0];
        let target = Some(MoveTarget { queue, content: Content("moved".into()) });
        let messages = vec![MoveEntry { sequence, size, priority, key: None, target }];
        builder.log(Command::Move { queue, kind: MoveKind::Selected, messages });
        builder.skip_sequence();
        builder.log(Command::RaiseVersion(ClusterVersion(24)));
    }
    builder.finish("retries across the rise to version 24")
}

/// Retries, dead messages and lapsed leases fill a page by their size, and scheduled messages by their number.
fn full_pages() -> History {
    let mut builder = Builder::new(QueueSettings::default());
    builder.publish(plain(1200));
    builder.lease(ConsumerKind::Receive, 1..=1200);
    nack(&mut builder, 1..=400, Retry::Backoff);
    nack(&mut builder, 401..=800, Retry::Never);
    builder.advance(LEASE);
    builder.log(Command::FireTimers { limit: 1200 });
    builder.publish(repeat_n(Envelope { delay: LEASE, ..Envelope::default() }, 600));
    builder.log(Command::PageOut { queue: QUEUE, sequences: (1..=1800).map(Sequence).collect() });
    builder.finish("full pages")
}

/// Publishes share a run of the queue's `delay` if they are close in time, or if there are too many runs.
fn delayed_runs() -> History {
    let mut builder = Builder::new(QueueSettings { delay: Millis::seconds(10), ..QueueSettings::default() });
    for pause in repeat_n(1, 25).chain(repeat_n(20, 1030)) {
        builder.advance(Millis(pause));
        builder.publish(plain(1));
    }
    builder.log(Command::FireTimers { limit: 1 });
    builder.finish("delayed runs")
}

/// Every second message dies, so the queue's log of dead letters runs out of ranges.
fn scattered_dead_letters() -> History {
    let count = 2 * (DeadLetterLog::RANGES_MAX + 2);
    let dead = (1..=count as u64).step_by(2);
    let mut builder = Builder::new(QueueSettings::default());
    builder.publish(plain(count));
    builder.lease(ConsumerKind::Receive, 1..=count as u64);
    nack(&mut builder, dead.clone(), Retry::Never);
    builder.log(Command::DeleteMessages { queue: QUEUE, candidates: builder.message_refs(dead) });
    builder.finish("scattered dead letters")
}
