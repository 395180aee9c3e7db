//! Compares the engine's state with the model's.

use bbq_engine::Engine;
use bbq_types::{
    DeliveryMode, DeliveryStatus, Durability, Duration, LeaseOwner, Ordering, Overflow, Priority,
    QueueSettings, RetryBackoff, Sequence, SubQueue,
};

use super::model::{Kind, Lease, Model, Settings, State};

/// Panics unless all observable state of `engine` matches `model`. The model's clock is `start` behind.
pub fn compare(model: &Model, engine: &Engine, start: u64) {
    let record = engine.record();
    assert_eq!(u64::from(record.epoch.0), u64::from(model.epoch), "epochs");
    assert_eq!(record.next_queue.0 as usize, model.queues.len(), "queues created");
    let alive = model.queues.iter().enumerate().filter(|(_, queue)| queue.alive);
    assert_eq!(engine.queues().count(), alive.clone().count(), "existing queues");
    let first = model.deadlines().first().map(|&(deadline, ..)| deadline + start);
    assert_eq!(engine.next_deadline().map(|deadline| deadline.0), first, "the first deadline");
    super::publications::compare(model, engine);
    for (id, expected) in alive {
        let queue =
            engine.queue_by_name(&expected.name.parse().expect("a name")).expect("the queue is there");
        assert_eq!(queue.record().id.0 as usize, id, "ids");
        assert_eq!(queue.record().settings, settings(&expected.settings), "settings");
        assert_eq!(queue.record().next_sequence.0, expected.messages.len() as u64 + 1, "messages published");
        let last = expected.messages.iter().rposition(|message| message.time_to_live.is_some());
        let before = last.map_or(0, |index| index as u64 + 2);
        assert_eq!(queue.record().message_ttl_end.0, before, "messages with a time to live of their own");
        for (index, message) in expected.messages.iter().enumerate() {
            let sequence = Sequence(index as u64 + 1);
            let label = &message.label;
            let delivery_state = queue.delivery_state(sequence);
            let priority = Priority::new(message.priority).expect("0 to 9");
            let tracked_sub_queue = delivery_state.map(|delivery_state| delivery_state.sub_queue);
            let sub_queue =
                if message.scheduled { SubQueue::delayed(priority) } else { SubQueue::of(priority) };
            let untracked = delivery_state.is_none() && queue.is_untracked(sub_queue, sequence);
            assert!(tracked_sub_queue.is_none_or(|tracked| tracked == sub_queue), "the sub-queue of {label}");
            assert_eq!(untracked, message.state == State::Untracked, "{label} is untracked");
            assert_eq!(queue.is_blocked(sequence), message.state == State::Blocked, "{label} is blocked");
            let tracked = !matches!(message.state, State::Untracked | State::Blocked | State::Gone);
            assert_eq!(delivery_state.is_some(), tracked, "{label} is tracked");
            let Some(delivery_state) = delivery_state else { continue };
            assert_eq!(delivery_state.attempt.0 as usize, message.attempts.len(), "attempts of {label}");
            assert_eq!(
                delivery_state.epoch.0,
                message.attempts.last().copied().unwrap_or(0),
                "the epoch of {label}"
            );
            assert_eq!(delivery_state.uncounted, message.uncounted, "attempts of {label} that do not count");
            assert_eq!(u64::from(delivery_state.size), message.size, "the size of {label}");
            let other = match &delivery_state.status {
                DeliveryStatus::Ready => State::Requeued,
                DeliveryStatus::Delayed { until } => State::Delayed(until.0 - start),
                DeliveryStatus::Dead { reason } => {
                    let known =
                        ["nack", "max_attempts", "time_to_live"].into_iter().find(|it| *it == &**reason);
                    State::Dead(known.expect("a reason"))
                }
                DeliveryStatus::Leased(_) | DeliveryStatus::Blocked | DeliveryStatus::Deleted => {
                    message.state.clone()
                }
            };
            assert_eq!(other, message.state, "the state of {label}");
            let lease = delivery_state.lease().map(|lease| Lease {
                owner: lease.consumer.name.clone(),
                epoch: lease.epoch.0,
                on_expiry: lease.on_expiry,
                kind: match lease.lease_owner {
                    LeaseOwner::Stream(_) => Kind::Stream,
                    LeaseOwner::Receive(_) => Kind::Receive,
                },
                granted_at: lease.granted_at.0 - start,
                deadline: lease.deadline.0 - start,
                duration: lease.duration.0,
            });
            let wanted = message.lease().map(|lease| Lease { owner: lease.consumer().to_owned(), ..*lease });
            assert_eq!(lease, wanted, "the lease of {label}");
            let history = delivery_state.history.as_deref().cloned().unwrap_or_default();
            assert_eq!(
                (history.crashes, history.ready_at.map(|at| at.0 - start), history.lapsed.is_some()),
                (message.crashes, message.ready_at, message.lapsed.is_some()),
                "the history of {label}"
            );
        }
    }
}

/// Compares which class of messages is next in each queue. A restored engine does not know that.
pub fn compare_turns(model: &Model, engine: &Engine) {
    for (queue, expected) in engine.queues().zip(model.queues.iter().filter(|queue| queue.alive)) {
        assert_eq!(queue.class_order(), expected.class_order(), "whose turn it is");
    }
}

pub fn retry_backoff((initial, growth, max): (u64, u64, u64)) -> RetryBackoff {
    RetryBackoff {
        initial: Duration(initial),
        multiplier_thousandths: u32::try_from(growth * 1000).expect("it is small"),
        max: Duration(max),
    }
}

fn settings(settings: &Settings) -> QueueSettings {
    QueueSettings {
        ordering: match (settings.fifo, settings.by_key) {
            (true, _) => Ordering::Fifo,
            (false, true) => Ordering::ByKey,
            (false, false) => Ordering::Unordered,
        },
        delivery: if settings.at_most_once { DeliveryMode::AtMostOnce } else { DeliveryMode::AtLeastOnce },
        durability: if settings.buffered { Durability::Buffered } else { Durability::Synced },
        lease_duration: Duration(settings.lease_ms),
        max_attempts: u32::try_from(settings.max_attempts).expect("it is small"),
        retry_backoff: settings.backoff.map(retry_backoff),
        dead_letter_queue: settings.dead.as_ref().map(|name| name.parse().expect("a name")),
        time_to_live: Duration(settings.time_to_live_ms),
        single_active_consumer: settings.single,
        paused: settings.paused,
        max_messages: settings.messages_max,
        max_bytes: settings.bytes_max,
        overflow: if settings.drop_oldest { Overflow::DropOldest } else { Overflow::Reject },
        deduplication_window: Duration(settings.window_ms),
        delay: Duration(settings.delay_ms),
        processing_timeout: Duration(settings.timeout_ms),
        dead_letter_expired: settings.dead_expired,
        discard_dead_letters: settings.dead.is_none(),
        ..QueueSettings::default()
    }
}
