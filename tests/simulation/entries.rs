//! Generates random log entries for a replica, and checks a replica's state against them.
//!
//! Shared by the truncation and Raft simulations. Entries are keyed by log id, so those of deposed leaders
//! stay distinct from their replacements.

use std::collections::HashMap;
use std::sync::Arc;

use bbq_engine::{Effects, Engine, Outcome, Queue};
use bbq_raft::replica::Replica;
use bbq_store::{EntryBuilder, Lookup};
use bbq_types::{
    Command, Consumer, Content, Envelope, IdHash, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef,
    LeaseTerms, LogId, Millis, PageEntry, PageId, Priority, Publication, Published, QueueId, QueueSettings,
    Retry, Sequence, SmallList, SubQueue, SubQueueId, Timestamp,
};
use xxhash_rust::xxh3::Xxh3;

use super::scheduler::Scheduler;

/// All messages of a queue have one size, so a lease command can be built without reading them.
const SIZES: [usize; 3] = [60, 900, 40_000];

/// Published messages: the queue, the first sequence number and the count.
type Stored = (QueueId, Sequence, usize);

/// A record of every entry that was ever generated.
#[derive(Default)]
pub struct Entries {
    /// The state hash after each entry.
    digests: HashMap<LogId, u64>,
    /// The messages that each entry published.
    stored: HashMap<LogId, Vec<Stored>>,
    now: u64,
    paged_in: u64,
}

fn digest(engine: &Engine) -> u64 {
    let mut hasher = Xxh3::new();
    engine.digest(&mut hasher);
    hasher.digest()
}

fn size(queue: QueueId) -> usize {
    SIZES[queue.0 as usize % SIZES.len()]
}

/// A message that names the entry that published it, because truncation lets sequence numbers be reused.
fn content(id: LogId, size: usize, envelope: &Envelope) -> Content {
    let mut message = vec![0x0a; size - Content::new(envelope, &[]).0.len()];
    message[..16].copy_from_slice(&[id.term.to_be_bytes(), id.index.to_be_bytes()].concat());
    message[0] = 0x0a;
    Content::new(envelope, &message)
}

impl Entries {
    /// How many messages the entries have paged in.
    pub fn paged_in(&self) -> u64 {
        self.paged_in
    }

    /// Generates an entry and applies its commands, as a leader does. The caller must append it next.
    pub fn generate(&mut self, replica: &mut Replica, id: LogId, scheduler: &Scheduler) -> EntryBuilder {
        self.now += scheduler.below(3) as u64;
        let now = Timestamp(self.now.max(replica.engine.record().now.0));
        let mut entry = EntryBuilder::new(now);
        for _ in 0..=scheduler.below(3) {
            let command = paging_command(replica, now, scheduler)
                .unwrap_or_else(|| command(&replica.engine, id, scheduler));
            if let Command::PageIn(page_in) = &command {
                self.paged_in += page_in.entries.len() as u64;
            }
            entry.push(&command);
            let published = match &command {
                Command::Publish(publication) => {
                    Some((publication.fanouts[0].queue, publication.messages.len()))
                }
                _ => None,
            };
            let mut effects = Effects::default();
            let outcome = replica.engine.apply(now, command, &mut effects);
            replica.store_changes(effects.changes);
            if let (Some((queue, count)), Outcome::Published(stored)) = (published, outcome) {
                let stored: SmallList<Published> = stored;
                let count = count - stored[0].duplicates.len();
                self.stored.entry(id).or_default().push((queue, stored[0].first, count));
            }
        }
        entry
    }

    /// Checks that the state hash is the same as on every other replica after this entry.
    pub fn check(&mut self, replica: &Replica) -> Result<(), String> {
        let last = replica.last_id();
        let digest = digest(&replica.engine);
        if *self.digests.entry(last).or_insert(digest) == digest {
            Ok(())
        } else {
            Err(format!("the state after entry {last} differs"))
        }
    }

    /// Checks that every message is readable and was published by one of the entries in `log`.
    pub fn verify(&self, replica: &Replica, log: &[LogId]) -> Result<(), String> {
        replica.engine.verify();
        let mut stored = HashMap::new();
        for id in log {
            for &(queue, first, count) in self.stored.get(id).into_iter().flatten() {
                stored.extend((0..count as u64).map(|offset| ((queue, first.plus(offset)), id)));
            }
        }
        for queue in replica.engine.queues() {
            let id = queue.record().id;
            let mut messages = Vec::new();
            let mut cold = Vec::new();
            let mut sequences: Vec<_> = queue.tracked().map(|(&at, _)| at).chain(untracked(queue)).collect();
            for page in queue.pages() {
                let entries = read_page(replica, id, page.id)?;
                sequences.extend(page.live_entries(&entries).map(|(_, entry)| entry.sequence));
            }
            sequences.sort_unstable();
            if !sequences.is_sorted_by(|a, b| a < b) || sequences.len() as u64 != queue.depth().messages() {
                return Err(format!(
                    "the messages of {id:?} are {sequences:?}, but it has {:?}",
                    queue.depth()
                ));
            }
            for sequence in sequences {
                match replica.store.lookup(id, sequence) {
                    Lookup::Hot(message) => messages.push((sequence, Some(message))),
                    Lookup::Gone => messages.push((sequence, None)),
                    Lookup::Cold => cold.push(sequence),
                }
            }
            let read = replica.store.reader().get_many(SubQueueId::from(id), &cold);
            messages.extend(cold.into_iter().zip(read.map_err(|error| error.to_string())?));
            for (sequence, message) in messages {
                let Some(message) = message else {
                    return Err(format!("message {sequence} of {id:?} is lost"));
                };
                let publisher =
                    stored.get(&(id, sequence)).ok_or("no entry in the log published this message")?;
                let body = message.content.message();
                if body[1..16] != [publisher.term.to_be_bytes(), publisher.index.to_be_bytes()].concat()[1..]
                {
                    return Err(format!("message {sequence} of {id:?} comes from a truncated entry"));
                }
            }
        }
        Ok(())
    }
}

fn untracked(queue: &Queue) -> impl Iterator<Item = Sequence> {
    let cursor = queue.sub_queue(Priority::default()).cursor.0;
    let all = (cursor..queue.next_sequence().0).map(Sequence);
    all.filter(|&at| queue.is_untracked(SubQueue::default(), at))
}

fn read_page(replica: &Replica, queue: QueueId, id: PageId) -> Result<Arc<[PageEntry]>, String> {
    let entries = match replica.store.hot_page(queue, id) {
        None => replica.store.reader().read_page(queue, id).map_err(|error| error.to_string())?,
        hot => hot,
    };
    entries.ok_or_else(|| format!("{id:?} of {queue:?} is lost"))
}

/// Sometimes pages messages out or in. Truncation lets the ids of pages be reused, like sequence numbers.
fn paging_command(replica: &Replica, now: Timestamp, scheduler: &Scheduler) -> Option<Command> {
    let queue = replica.engine.queues().nth(scheduler.below(24))?;
    let id = queue.record().id;
    if scheduler.below(2) == 0 {
        let waiting = queue.tracked().filter(|(_, state)| queue.is_pageable(state));
        let sequences = waiting.map(|(&sequence, _)| sequence).take(1 << scheduler.below(8)).collect();
        return Some(Command::PageOut { queue: id, sequences });
    }
    let page = queue.pages().nth(scheduler.below(3))?;
    // The disk may have crashed or be damaged.
    let entries = read_page(replica, id, page.id).ok()?;
    Some(Command::PageIn(page.page_in(id, &entries, now, |_| scheduler.below(3) > 0)))
}

fn command(engine: &Engine, id: LogId, scheduler: &Scheduler) -> Command {
    let draw = |max| scheduler.below(max) as u64;
    let queues: Vec<&Queue> = engine.queues().collect();
    if queues.is_empty() || queues.len() < 4 && draw(20) == 0 {
        let name = format!("q{}-{}", id.term, id.index).parse().unwrap();
        let deduplication_window = Millis(draw(2) * 50);
        return Command::CreateQueue {
            name,
            settings: QueueSettings { deduplication_window, retry_backoff: None, ..QueueSettings::default() },
        };
    }
    let queue = queues[scheduler.below(queues.len())];
    let queue_id = queue.record().id;
    let tracked = queue.tracked();
    let lease_refs = || {
        let leased = tracked.filter(|(_, delivery_state)| delivery_state.lease().is_some());
        let lease_ref = |(&sequence, delivery_state): (&Sequence, &bbq_types::DeliveryState)| LeaseRef {
            sequence,
            attempt: delivery_state.attempt,
            epoch: delivery_state.epoch,
        };
        leased.take(1 + scheduler.below(5)).map(lease_ref).collect::<Vec<_>>()
    };
    match draw(100) {
        0..2 => {
            let row = (draw(3) > 0).then(|| draw(1000).to_string().into());
            let key = bbq_types::RowKey::token(draw(4).to_string());
            Command::ChangeRows(vec![bbq_types::RowChange { key, value: row }])
        }
        2..45 => {
            let message = |_| {
                let deduplication = (draw(3) == 0).then(|| IdHash::from(u128::from(draw(30))));
                content(id, size(queue_id), &Envelope { deduplication, ..Envelope::default() })
            };
            Command::Publish(Publication::to(queue_id, (0..=draw(6)).map(message).collect()))
        }
        45..70 => {
            let returned =
                queue.lanes().flat_map(|lane| queue.next_in(lane)).map(|position| position.sequence);
            let all = returned.chain(untracked(queue)).take(1 + scheduler.below(8));
            let size = u32::try_from(size(queue_id)).unwrap();
            let pick = |sequence| LeaseCandidate {
                sequence,
                size,
                terms_index: Some(0),
                priority: Priority::default(),
                key: None,
                fairness_key: None,
            };
            let lease_owner = LeaseOwner::Receive(LeaseOwnerId(draw(5)));
            let consumer = Arc::new(Consumer::default());
            let offers =
                vec![LeaseTerms { lease_owner, duration: Millis(5 + draw(50)), consumer, is_final: false }];
            Command::Lease { queue: queue_id, terms: offers, candidates: all.map(pick).collect() }
        }
        70..88 => Command::Ack { queue: queue_id, lease_refs: lease_refs() },
        88..93 => Command::Nack {
            queue: queue_id,
            lease_refs: lease_refs(),
            retry: Retry::After(Millis(draw(3) * 100)),
            reason: "".into(),
        },
        93..96 => Command::FireTimers { limit: 10 },
        96..98 => Command::PurgeQueue { queue: queue_id },
        98 => Command::Prune { limit: 10 },
        _ => Command::DeleteQueue { queue: queue_id },
    }
}
