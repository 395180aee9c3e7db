//! Scripts: what happens to queues, one command a line, and what must come of it after `->`.
//!
//! ```text
//! queue q [at-most-once] [buffered] [10s]       create; a lease lasts 10 s      -> exists, conflict, cycle
//!     [max:5] [bytes:100] [drop-oldest]         so much it may hold
//!     [dedup:10s] [ttl:10s]                     so long it remembers ids; so long a message may wait
//!     [fifo] [by-key] [single] [paused]         who gets what
//!     [tries:3] [dead:d] [backoff:1s:2000:10s]  attempts; dead letters; initial, multiplier in thousandths, max
//! update q [resumed] [unordered] [tries:0] ..   changes some of these           -> not-empty, cycle
//! publish q a b:100 c:9=x d!5 e~10s f^9s g@k    b of 100 bytes, c with the id x, d of priority 5, e in 10 s, f for 9 s,
//!                                               g of the key k
//!                                                                             -> no-queue, full, c=b (it is b)
//! drop q a b, drop q 2                          just these go, or the oldest 2  -> 2 gone
//! discard q a b                                 these go, whatever their state is  -> 2 gone
//! forward q a b                                 their delays end                    -> 1 released
//! retrieve q a b                                just these go back to where they came from  -> a'', none
//! expire q                                       what is in front and over goes  -> a b, none, no-queue
//! forget 2                                      at most 2 ids whose time is over are forgotten
//! topic t, drop t                               a topic comes, goes               -> exists, no-topic
//! bind t q a.* [+k=v]                           q takes what matches; - for all   -> exists, no-topic, no-queue
//! unbind t q a.* [+k=v]                                                           -> no-topic, no-binding
//! send t a.b [+k=v] a b:100=x                   publishes to a topic              -> a.q b.q, none, no-topic, full
//! call p 5 3 publish q a b                       the same as call 5 of the producer p, which waits for no call before 3;
//!     call you/p 5 3 send t a.b a                 p of another owner             -> again a b, other, over, forgotten
//! transact x ack a#1 publish q c send t a.b d   all or nothing, with the id x     -> c d.q, stale a#1 gone, full,
//!     in any number; - for no id                                                   again c d.q, other, no-queue
//! lease q [2] [30s] [by s]                      the stream s leases 2           -> a#1 b#1, none, no-queue
//! receive q [2] [30s] [by r]                    the same for a Receive call
//! grant q a b [by s]                            proposes just these picks       -> a#1
//! join q s [2 messages] [100 bytes]             a stream with credit comes
//! dispatch q                                    leases to who has credit        -> s:a#1 t:b#1, none
//! took q s a                                    the transport took a for s: its credit returns
//! ack a#1 b#1, nack a#1                         settle                          -> ok gone
//! nack after 5s a#1, nack dead a#1              another attempt later, or none
//! nack unstarted a#1                            another attempt at once; this one does not count
//! bury q                                        what is dead goes to its queue  -> a', none, no-target
//! redrive q 2 [of p]                            back to where they came from    -> a'', none
//! extend 10s a#1                                the lease ends in 10 s          -> expired
//! release q s [uncounted]                       the stream s ended              -> 2 released
//! release q s only a b                          the same; it was working on a and b at most
//! lease q 2 by s%x                              s is a stream of the session x
//! resume q t%x a#1 b#1                          the session comes back with these -> ok expired
//! restart [waiting 10s]                         an epoch begins; sessions may come back for so long
//! end sessions                                  nobody waits for them any more  -> 2 released
//! purge q, delete q                                                             -> 3 gone, named
//! advance 30s                                   time goes on; due leases end
//! wait 30s                                      time goes on; nothing else happens
//! timers 2                                      at most 2 due leases end        -> 1 expired
//! restart                                       from what was kept              -> 1 released
//! depth q                                       and if there are [4 delayed] [5 dead] [6 blocked]
//!                                                                             -> 1 ready 2 leased 3 bytes
//! ready q                                       in the order of delivery        -> a#2 b c
//! uncounted a                                   attempts that do not count      -> 2
//! why a                                         it is dead                      -> max_attempts, none
//! deadline                                      of the first lease to end       -> 30s, none
//! freed                                         credit, by the line before      -> s:1
//! ```
//!
//! A receipt is `message#attempt`, with the epoch that granted it, or `message#attempt@epoch`. A message is its label or
//! `queue/sequence`. Without `->` a line must succeed.

#[path = "dead.rs"]
mod dead;
#[path = "expired.rs"]
mod expired;
#[path = "keyed.rs"]
mod keyed;
#[path = "settings.rs"]
mod settings;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use bbq_engine::{
    Created, Effects, Engine, GrantedLease, Outcome, PriorResult, PublishError, RouteBudget, StaleAck,
    TopicOutcome, Updated,
};
use bbq_types::{
    Attributes, Binding, Command, Consumer, Content, CountedAttempts, Credit, DeduplicationId, Duration,
    Envelope, Fanout, IdempotencyKey, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms,
    MessageRef, OrderingKey, Priority, ProducerName, ProducerRequest, Publication, QueueId, QueueSettings,
    Retry, Sequence, SessionId, SubQueue, SubQueueId, Timestamp, TopicCommand, TransactionId,
    TransactionName,
};

use super::names::{Names, Published};
use super::shadow::{Keep, Shadow, digest};
use super::words::{list, show, time, word, words};
use crate::broker::{ConsumerRing, Selector, Unsent};

/// Runs a script; panics with the line that did not do as it says.
pub fn check(text: &str) {
    let mut script = Script::new(Shadow::default());
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        script.step(line);
    }
}

/// A script as far as it ran.
pub struct Script<K> {
    /// The engine that it drives.
    pub engine: Engine,
    pub now: Timestamp,
    /// All lines so far.
    pub text: String,
    keep: K,
    names: Names,
    dispatches: BTreeMap<QueueId, ConsumerRing>,
    unsent: BTreeMap<LeaseOwnerId, Arc<Unsent>>,
    effects: Effects,
    /// The producer call that the line stands for.
    call: Option<ProducerRequest>,
}

/// The result of a line.
struct Reply {
    text: String,
    /// Whether a script need not mention it.
    plain: bool,
}

#[derive(Clone, Copy)]
enum Kind {
    Stream,
    Receive,
}

/// The text after a `%` in the name is the consumer's session.
fn consumer(name: &str) -> Arc<Consumer> {
    let session =
        name.split_once('%').map(|(_, id)| SessionId([xxhash_rust::xxh3::xxh3_64(id.as_bytes()), 0]));
    Arc::new(Consumer { name: name.to_owned(), session, ..Consumer::default() })
}

fn plain(text: impl Into<String>) -> Reply {
    Reply { text: text.into(), plain: true }
}

fn fact(text: impl Into<String>) -> Reply {
    Reply { text: text.into(), plain: false }
}

/// Messages that are to be published.
#[derive(Default)]
struct Coming {
    labels: Vec<String>,
    messages: Vec<Content>,
    keys: Vec<Option<OrderingKey>>,
}

/// `label`, `label:size`, each with `!priority`, `@key`, `~delay`, `^time to live` and `=id` or without.
fn coming(words: &[&str]) -> Coming {
    let mut coming = Coming::default();
    for word in words {
        let (word, id) = word.split_once('=').map_or((*word, None), |(word, id)| (word, Some(id)));
        let (word, own) = word.split_once('^').map_or((word, None), |(word, own)| (word, Some(time(own))));
        let (word, delay) = word.split_once('~').map_or((word, None), |(word, delay)| (word, Some(delay)));
        let (word, key) = word.split_once('@').map_or((word, None), |(word, key)| (word, Some(key)));
        let (word, urgent) = word.split_once('!').map_or((word, None), |(word, of)| (word, Some(of)));
        let (label, size) = match word.split_once(':') {
            Some((label, size)) => (label, size.parse().expect("a size")),
            None => (word, word.len()),
        };
        let hash = |id: &str| DeduplicationId::from(xxhash_rust::xxh3::xxh3_128(id.as_bytes()));
        let number = urgent.map_or(0, |number| number.parse().expect("a priority"));
        let envelope = Envelope {
            deduplication: id.map(hash),
            priority: Priority::new(number).expect("0 to 9"),
            delay: delay.map_or(Duration::default(), time),
            time_to_live: own,
            // The broker reads it, and tells the engine.
            key: None,
        };
        let size = size.saturating_sub(Content::new(&envelope, &[]).0.len());
        coming.keys.push(key.map(|key| xxhash_rust::xxh3::xxh3_128(key.as_bytes()).into()));
        coming.labels.push(label.to_owned());
        coming.messages.push(Content::new(&envelope, &label.bytes().cycle().take(size).collect::<Vec<_>>()));
    }
    coming
}

/// `+key=value`, some of them.
fn attributes(words: &[&str]) -> Attributes {
    let pair = |word: &&str| {
        let (key, value) = word.strip_prefix('+')?.split_once('=')?;
        Some((key.to_owned(), value.to_owned()))
    };
    words.iter().map(|word| pair(word).expect("+key=value")).collect()
}

impl<K: Keep> Script<K> {
    /// Starts on nothing, at epoch 1.
    pub fn new(keep: K) -> Self {
        let mut script = Self {
            engine: Engine::default(),
            now: Timestamp(1_000_000),
            text: String::new(),
            keep,
            names: Names::default(),
            dispatches: BTreeMap::new(),
            unsent: BTreeMap::new(),
            effects: Effects::default(),
            call: None,
        };
        script.apply(Command::StartEpoch { limit: u32::MAX, grace: Duration::default() });
        script
    }

    /// Runs one line; panics if it does not do as it says. `-> ?` takes whatever comes, and notes it.
    pub fn step(&mut self, line: &str) {
        let (command, expected) = match line.split_once("->") {
            Some((command, expected)) => (command, Some(words(expected).join(" "))),
            None => (line, None),
        };
        writeln!(self.text, "{}", line.trim_end_matches('?')).expect("a string takes everything");
        let reply = self.run(&words(command));
        match expected.as_deref() {
            Some("?") => {
                self.text.truncate(self.text.trim_end().len());
                writeln!(self.text, " {}", reply.text).expect("a string takes everything");
            }
            Some(expected) if expected == reply.text => {}
            None if reply.plain => {}
            Some(_) | None => {
                panic!("`{line}` gave {}; it is the last line of\n{}", reply.text, self.text)
            }
        }
        self.engine.verify();
        self.keep.verify(&self.engine);
    }

    fn run(&mut self, words: &[&str]) -> Reply {
        match words {
            ["queue", queue, settings @ ..] => self.create(queue, settings),
            ["update", queue, settings @ ..] => self.update(queue, settings),
            ["bury", queue] => self.bury(queue),
            ["redrive", queue, count] => self.redrive(queue, count, None),
            ["redrive", queue, count, "of", source] => self.redrive(queue, count, Some(source)),
            ["why", message] => self.why(message),
            ["publish", queue, messages @ ..] => self.publish(queue, messages),
            ["call", producer, number, first_open, rest @ ..] => {
                let (owner, id) = producer.split_once('/').unwrap_or(("me", producer));
                let id = xxhash_rust::xxh3::xxh3_128(id.as_bytes()).into();
                self.call = Some(ProducerRequest {
                    producer: ProducerName { owner: owner.into(), id },
                    request_sequence: number.parse().expect("a number"),
                    first_unconfirmed_sequence: first_open.parse().expect("a number"),
                    request_hash: xxhash_rust::xxh3::xxh3_64(rest.join(" ").as_bytes()),
                });
                self.run(rest)
            }
            ["topic", topic] => self.tell(Command::Topic(TopicCommand::Create(topic.parse().expect(topic)))),
            ["drop", topic] => self.tell(Command::Topic(TopicCommand::Delete(topic.parse().expect(topic)))),
            ["bind", topic, queue, pattern, wanted @ ..] => {
                let binding = self.binding(queue, pattern, wanted);
                self.tell(Command::Topic(TopicCommand::Bind(topic.parse().expect(topic), binding)))
            }
            ["unbind", topic, queue, pattern, wanted @ ..] => {
                let binding = self.binding(queue, pattern, wanted);
                self.tell(Command::Topic(TopicCommand::Unbind(topic.parse().expect(topic), binding)))
            }
            ["send", topic, key, messages @ ..] => self.send(topic, key, messages),
            ["transact", id, parts @ ..] => self.transact(id, parts),
            ["lease", queue, terms @ ..] => self.lease(queue, Kind::Stream, terms),
            ["receive", queue, terms @ ..] => self.lease(queue, Kind::Receive, terms),
            ["grant", queue, candidates @ .., "by", name] => self.propose(queue, name, candidates),
            ["grant", queue, candidates @ ..] => self.propose(queue, "s", candidates),
            ["join", queue, name, credit @ ..] => self.join(queue, name, credit),
            ["dispatch", queue] => self.dispatch(queue),
            ["took", queue, name, message] => self.took(queue, name, message),
            ["ack", receipts @ ..] => {
                self.lease_ref(receipts, |queue, lease_refs| Command::Ack { queue, lease_refs })
            }
            ["nack", "after", delay, receipts @ ..] => self.nack(receipts, Retry::After(time(delay))),
            ["nack", "unstarted", receipts @ ..] => self.nack(receipts, Retry::Unstarted),
            ["nack", "dead", receipts @ ..] => self.nack(receipts, Retry::Never),
            ["nack", receipts @ ..] => self.nack(receipts, Retry::Backoff),
            ["extend", duration, receipts @ ..] => {
                let duration = time(duration);
                self.lease_ref(receipts, |queue, lease_refs| Command::Extend { queue, lease_refs, duration })
            }
            ["release", queue, name] => self.release(queue, name, CountedAttempts::All, u32::MAX),
            ["release", queue, name, "uncounted"] => {
                self.release(queue, name, CountedAttempts::None, u32::MAX)
            }
            ["release", queue, name, "only", begun @ ..] => {
                let mut begun: Vec<_> = begun.iter().map(|word| self.names.message(word).1).collect();
                begun.sort_unstable();
                self.release(queue, name, CountedAttempts::Only(begun.into()), u32::MAX)
            }
            ["resume", queue, name, receipts @ ..] => self.resume(queue, name, receipts),
            ["release", queue, name, "up", "to", limit] => {
                self.release(queue, name, CountedAttempts::All, number(limit))
            }
            ["drop", queue, candidates @ ..] => self.drop_messages(queue, candidates),
            ["discard", queue, words @ ..] => self.discard(queue, words),
            ["forward", queue, words @ ..] => {
                let sequences = words.iter().map(|word| self.names.message(word).1).collect();
                self.tell(Command::Promote { queue: self.names.queue(queue), sequences })
            }
            ["retrieve", queue, words @ ..] => self.retrieve(queue, words),
            ["expire", queue] => self.expire(queue),
            ["forget", limit] => self.tell(Command::Prune { limit: limit.parse().expect("how many") }),
            ["purge", queue] => self.tell(Command::PurgeQueue { queue: self.names.queue(queue) }),
            ["purge", queue, "by", limit] => self.purge_in_parts(queue, number(limit)),
            ["delete", queue] => self.tell(Command::DeleteQueue { queue: self.names.queue(queue) }),
            ["wait", duration] => {
                self.now = self.now.after(time(duration));
                plain("ok")
            }
            ["advance", duration] => {
                self.now = self.now.after(time(duration));
                self.tell(Command::FireTimers { limit: u32::MAX });
                plain("ok")
            }
            ["timers", limit] => self.timers(limit.parse().expect("how many")),
            ["restart"] => self.restart(u32::MAX, Duration::default()),
            ["restart", "waiting", grace] => self.restart(u32::MAX, time(grace)),
            ["restart", "up", "to", limit] => self.restart(number(limit), Duration::default()),
            ["end", "streams", "up", "to", limit] => {
                self.tell(Command::ReleaseOldStreams { limit: number(limit), sessions: false })
            }
            ["end", "sessions"] => self.tell(Command::ReleaseOldStreams { limit: u32::MAX, sessions: true }),
            ["depth", queue] => self.depth(queue),
            ["ready", queue] => self.ready(queue),
            ["uncounted", message] => {
                let (queue, sequence) = self.names.message(message);
                let delivery_state =
                    self.engine.queue(queue).and_then(|queue| queue.delivery_state(sequence));
                fact(
                    delivery_state
                        .map_or("none".to_owned(), |delivery_state| delivery_state.uncounted.to_string()),
                )
            }
            ["deadline"] => {
                let first = self.engine.next_deadline();
                fact(first.map_or("none".to_owned(), |at| show(at.since(self.now))))
            }
            ["freed"] => self.freed(),
            _ => panic!("no such command: {}", words.join(" ")),
        }
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.effects = Effects::default();
        let outcome = self.engine.apply(self.now, command.clone(), &mut self.effects);
        self.keep.entry(&mut self.engine, self.now, &[command], &self.effects);
        for freed in &self.effects.ended_leases {
            if let Some(dispatch) = self.dispatches.get_mut(&freed.receipt.queue) {
                dispatch.return_credit(freed.lease_owner, freed.size);
            }
        }
        outcome
    }

    fn tell(&mut self, command: Command) -> Reply {
        match self.apply(command) {
            Outcome::NoQueue => fact("no-queue"),
            Outcome::Started { released, .. } | Outcome::Requeued { messages: released } => {
                plain(format!("{released} released"))
            }
            Outcome::Created(Created::New(_)) | Outcome::Pruned | Outcome::ClockSet => plain("ok"),
            Outcome::Dropped { messages } => plain(format!("{messages} gone")),
            Outcome::Created(Created::Existed(_)) => fact("exists"),
            Outcome::Created(Created::Conflict) => fact("conflict"),
            Outcome::Updated(Updated::NotEmpty(_)) => fact("not-empty"),
            Outcome::Created(Created::Cycle(_)) | Outcome::Updated(Updated::Cycle(_)) => fact("cycle"),
            Outcome::Updated(Updated::Done) => plain("ok"),
            Outcome::DeadLetterQueueOf(_) => fact("named"),
            Outcome::Deleted { messages } | Outcome::Purged { messages } => plain(format!("{messages} gone")),
            Outcome::QueueBound { topic, .. } => fact(format!("bound to {topic}")),
            Outcome::Topic(outcome) => match outcome {
                TopicOutcome::Done => plain("ok"),
                TopicOutcome::Unchanged => fact("exists"),
                TopicOutcome::NoTopic => fact("no-topic"),
                TopicOutcome::NoQueue => fact("no-queue"),
                TopicOutcome::NoBinding => fact("no-binding"),
                TopicOutcome::Full => fact("full"),
            },
            Outcome::Leased(_)
            | Outcome::ReceiptsApplied(_)
            | Outcome::Resumed(_)
            | Outcome::PurgedPart { .. }
            | Outcome::Moved { .. }
            | Outcome::Expired { .. }
            | Outcome::Published(_)
            | Outcome::PublishFailed(_) => {
                unreachable!("those who grant, claim, move and publish apply themselves")
            }
        }
    }

    fn create(&mut self, name: &str, words: &[&str]) -> Reply {
        let mut settings = QueueSettings::default();
        settings::read(&mut settings, words);
        let next = self.engine.record().next_queue;
        let reply = self.tell(Command::CreateQueue { name: name.parse().expect(name), settings });
        if reply.plain {
            self.names.made(name, next);
        }
        reply
    }

    fn update(&mut self, name: &str, words: &[&str]) -> Reply {
        let queue = self.names.queue(name);
        let now = self.engine.queue(queue).map(|queue| queue.settings().clone());
        let mut settings = now.unwrap_or_default();
        settings::read(&mut settings, words);
        self.tell(Command::UpdateQueue { queue, settings })
    }

    fn nack(&mut self, receipts: &[&str], retry: Retry) -> Reply {
        self.lease_ref(receipts, |queue, lease_refs| Command::Nack {
            queue,
            lease_refs,
            retry,
            reason: "".into(),
        })
    }

    fn publish(&mut self, queue: &str, words: &[&str]) -> Reply {
        let (queue, coming) = (self.names.queue(queue), coming(words));
        let publication = Publication::to(queue, coming.messages.clone());
        match self.together(publication, &coming, "") {
            Ok(mut stored) => {
                stored.retain(|label| label.contains('='));
                if stored.is_empty() { plain("ok") } else { fact(stored.join(" ")) }
            }
            Err(why) => self.unpublished(&why, &[]),
        }
    }

    fn drop_messages(&mut self, queue: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(queue);
        let candidates: Vec<_> = match words {
            [count] if count.parse::<usize>().is_ok() => {
                let ready = self.ready_of(id).into_iter().map(|sequence| {
                    let message = self.names.published_as(id, sequence).expect("a line published it");
                    pick(sequence, message)
                });
                ready.take(count.parse().expect("a number")).collect()
            }
            labels => labels.iter().map(|word| self.pick(id, word)).collect(),
        };
        for pick in &candidates {
            self.read(id, pick.sequence);
        }
        let candidates = candidates
            .iter()
            .map(|&LeaseCandidate { sequence, size, priority, .. }| MessageRef { sequence, size, priority })
            .collect();
        self.tell(Command::Drop { queue: id, candidates })
    }

    fn pick(&self, id: QueueId, word: &str) -> LeaseCandidate {
        let (_, sequence) = self.names.message(word);
        match self.names.published_as(id, sequence) {
            Some(message) => pick(sequence, message),
            None => LeaseCandidate {
                sequence,
                size: 1,
                terms_index: Some(0),
                priority: Priority::default(),
                key: None,
            },
        }
    }

    fn binding(&self, queue: &str, pattern: &str, wanted: &[&str]) -> Binding {
        let pattern = if pattern == "-" { "" } else { pattern };
        let queue = self.names.queue(queue);
        Binding { queue, pattern: pattern.parse().expect("a pattern"), attributes: attributes(wanted) }
    }

    /// A message that goes to several queues gets the queue's name appended to its label.
    fn send(&mut self, topic: &str, key: &str, words: &[&str]) -> Reply {
        let split = words.iter().take_while(|word| word.starts_with('+')).count();
        let (given, words) = words.split_at(split);
        let key = if key == "-" { "" } else { key }.parse().expect("a key");
        let topic = topic.parse().expect(topic);
        self.effects = Effects::default();
        let attributes = vec![attributes(given); words.len()];
        let Ok(copies) = self.engine.route(&topic, &key, &attributes, &mut budget(u64::MAX)) else {
            return fact("no-topic");
        };
        if copies.is_empty() {
            return fact("none");
        }
        let coming = coming(words);
        let (messages, copies) = (coming.messages.clone(), copies.into());
        match self.together(Publication { messages, fanouts: copies, ..Publication::default() }, &coming, ".")
        {
            Ok(stored) => fact(list(stored)),
            Err(why) => self.unpublished(&why, &[]),
        }
    }

    /// Does all of a publication, which may be a producer's call, and notes what was stored; what it is called, or what it is a duplicate
    /// of. Where `dot` is one, its queue's name stands behind it.
    #[expect(clippy::panic_in_result_fn, reason = "test code")]
    fn together(
        &mut self,
        publication: Publication,
        Coming { labels, messages, keys }: &Coming,
        dot: &str,
    ) -> Result<Vec<String>, PublishError> {
        let id = self.call.take().map(IdempotencyKey::Producer).or(publication.id);
        let copies = publication.fanouts.clone();
        let published = match self.apply(Command::Publish(Publication { id, ..publication })) {
            Outcome::Published(published) => published,
            Outcome::PublishFailed(why) => return Err(why),
            other => panic!("a publication gave {other:?}"),
        };
        let mut stored = Vec::new();
        for (copies, published) in copies.iter().zip(&published) {
            let from = copies.from as usize;
            let numbered: Vec<_> = published.sequences(copies.count as usize).collect();
            for (at, (sequence, duplicate)) in (from..).zip(numbered) {
                let queue = if dot.is_empty() { "" } else { self.names.queue_name(copies.queue) };
                let label = format!("{}{dot}{queue}", labels[at]);
                if duplicate {
                    stored.push(format!("{label}={}", self.names.label(copies.queue, sequence)));
                    continue;
                }
                stored.push(label.clone());
                let (content, key) = (messages[at].clone(), keys[at]);
                let sub_queue = self.lane_in(copies.queue, &content);
                let message = Published { label, at: self.now, content, sub_queue, key, source: None };
                self.names.published(copies.queue, sequence, message);
            }
        }
        Ok(stored)
    }

    fn unpublished(&self, why: &PublishError, receipts: &[Vec<&str>]) -> Reply {
        fact(match why {
            PublishError::NoQueue => "no-queue".to_owned(),
            PublishError::Full(..) => "full".to_owned(),
            PublishError::Stale(StaleAck { queue_index: ack, ref_index: lease_ref, reason: why }) => {
                format!("stale {} {}", receipts[*ack][*lease_ref], word(*why))
            }
            PublishError::Repeated(PriorResult::Completed(stored)) => {
                let (copies, published) = stored.unpack();
                let sequences = copies.iter().zip(&published).flat_map(|(copies, published)| {
                    let numbered = published.sequences(copies.count as usize);
                    numbered.map(|(sequence, _)| self.names.label(copies.queue, sequence))
                });
                format!("again {}", list(sequences))
            }
            PublishError::Repeated(PriorResult::IdReused) => "other".to_owned(),
            PublishError::Repeated(PriorResult::SequenceTooOld) => "over".to_owned(),
            PublishError::Repeated(PriorResult::OutcomeUnknown) => "forgotten".to_owned(),
            PublishError::Repeated(PriorResult::TooManyProducers(producers)) => {
                format!("{producers} producers")
            }
        })
    }

    /// Everything that is published has its queue's name behind its own.
    fn transact(&mut self, id: &str, parts: &[&str]) -> Reply {
        let now = self.engine.record().epoch;
        let id = (id != "-").then(|| {
            let name =
                TransactionName { namespace: String::new(), owner: "me".to_owned(), id: id.to_owned() };
            let request = [xxhash_rust::xxh3::xxh3_64(parts.join(" ").as_bytes()), 0];
            IdempotencyKey::Transaction(TransactionId { name: name.into(), request_hash: request })
        });
        let (mut publication, mut all) = (Publication { id, ..Publication::default() }, Coming::default());
        let mut receipts: Vec<Vec<&str>> = Vec::new();
        let is_verb = |word: &&str| matches!(*word, "ack" | "publish" | "send");
        let begins = (0..parts.len()).filter(|&at| is_verb(&parts[at]));
        let ends = begins.clone().skip(1).chain([parts.len()]);
        for part in begins.zip(ends).map(|(begin, end)| &parts[begin..end]) {
            let from = u32::try_from(all.labels.len()).expect("a few");
            let (copies, words) = match part {
                ["ack", words @ ..] => {
                    let named: Vec<_> = words.iter().map(|word| self.names.lease_ref(word, now)).collect();
                    let queue = named.first().expect("a receipt").0;
                    publication.acks.push((queue, named.iter().map(|(_, lease_ref)| *lease_ref).collect()));
                    receipts.push(words.to_vec());
                    continue;
                }
                ["publish", queue, words @ ..] => {
                    let count = u32::try_from(words.len()).expect("a few");
                    (vec![Fanout { queue: self.names.queue(queue), from: 0, count }], words)
                }
                ["send", topic, key, words @ ..] => {
                    let (topic, key) = (topic.parse().expect(topic), key.parse().expect("a key"));
                    let none = vec![Attributes::new(); words.len()];
                    let copies = self.engine.route(&topic, &key, &none, &mut budget(u64::MAX));
                    (copies.expect("the topic is there"), words)
                }
                other => panic!("no part of a transaction: {other:?}"),
            };
            let Coming { labels, messages, keys } = coming(words);
            all.labels.extend(labels);
            all.messages.extend(messages);
            all.keys.extend(keys);
            let copies = copies.into_iter().map(|copies| Fanout { from: from + copies.from, ..copies });
            publication.fanouts.extend(copies);
        }
        publication.messages.clone_from(&all.messages);
        match self.together(publication, &all, ".") {
            Ok(stored) => fact(list(stored)),
            Err(why) => self.unpublished(&why, &receipts),
        }
    }

    fn lease(&mut self, queue: &str, kind: Kind, terms: &[&str]) -> Reply {
        let (mut name, mut count, mut duration) = ("s", 1, None);
        let mut terms = terms.iter();
        while let Some(&term) = terms.next() {
            match (term, term.parse()) {
                ("by", _) => name = terms.next().expect("by whom"),
                (_, Ok(number)) => count = number,
                (_, Err(_)) => duration = Some(time(term)),
            }
        }
        let id = self.names.queue(queue);
        let number = self.names.lease_owner(name);
        let candidates = match self.engine.queue(id) {
            Some(queue) if queue.is_by_key() => self.keyed(id, number, count),
            Some(_) | None => {
                self.candidates(id).take_while(|pick| !self.is_over(id, pick)).take(count).collect()
            }
        };
        let lease_owner = match kind {
            Kind::Stream => LeaseOwner::Stream(number),
            Kind::Receive => LeaseOwner::Receive(number),
        };
        match self.grant(id, lease_owner, duration, name, candidates) {
            Some(granted) => fact(list(granted.iter().map(|granted| self.names.receipt(id, *granted)))),
            None => fact("no-queue"),
        }
    }

    fn propose(&mut self, queue: &str, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(queue);
        let candidates = words.iter().map(|word| self.pick(id, word)).collect();
        let lease_owner = LeaseOwner::Stream(self.names.lease_owner(name));
        match self.grant(id, lease_owner, None, name, candidates) {
            Some(granted) => fact(list(granted.iter().map(|granted| self.names.receipt(id, *granted)))),
            None => fact("no-queue"),
        }
    }

    /// Where a message goes.
    fn lane_in(&self, queue: QueueId, content: &Content) -> SubQueue {
        let Envelope { priority, delay, .. } = content.envelope().unwrap_or_default();
        let Some(queue) = self.engine.queue(queue) else { return SubQueue::default() };
        if queue.supports_delays() && delay > Duration::default() {
            return SubQueue::delayed(priority);
        }
        queue.sub_queue_for(priority)
    }

    /// The ready messages, in delivery order.
    pub(super) fn ready_of(&self, id: QueueId) -> Vec<Sequence> {
        let Some(queue) = self.engine.queue(id) else { return Vec::new() };
        let mut ready = Vec::new();
        ready.extend(queue.heads().filter(|_| queue.is_by_key()));
        for priority in queue.ready_priorities() {
            ready.extend(queue.requeued_of(priority).filter(|_| !queue.is_by_key()));
            let sub_queue = SubQueue::of(priority);
            let untracked = self.names.published_from(id, queue.sub_queue(priority).cursor);
            let here =
                untracked.filter(|&(at, it)| it.sub_queue == sub_queue && queue.is_untracked(sub_queue, at));
            ready.extend(here.map(|(sequence, _)| sequence));
        }
        ready
    }

    /// The messages that may be leased, in delivery order.
    fn candidates(&self, id: QueueId) -> impl Iterator<Item = LeaseCandidate> {
        let of = move |sequence| {
            pick(sequence, self.names.published_as(id, sequence).expect("a line published it"))
        };
        let by_key = self.engine.queue(id).is_some_and(bbq_engine::Queue::is_by_key);
        let keyed = by_key.then(|| self.ready_of(id)).into_iter().flatten().map(of);
        keyed.chain(self.engine.queue(id).filter(|_| !by_key).into_iter().flat_map(move |queue| {
            queue.ready_priorities().flat_map(move |priority| {
                let returned = queue.requeued_of(priority).map(move |sequence| {
                    let message = self.names.published_as(id, sequence).expect("a line published it");
                    pick(sequence, message)
                });
                let sub_queue = SubQueue::of(priority);
                let untracked = self.names.published_from(id, queue.sub_queue(priority).cursor);
                let untracked = untracked.filter(move |&(sequence, message)| {
                    message.sub_queue == sub_queue && queue.is_untracked(sub_queue, sequence)
                });
                returned
                    .chain(untracked.map(|(sequence, message)| pick(sequence, message)))
                    .take_while(|pick| queue.fifo_barrier().is_none_or(|barrier| pick.sequence < barrier))
            })
        }))
    }

    fn grant(
        &mut self,
        queue: QueueId,
        lease_owner: LeaseOwner,
        duration: Option<Duration>,
        name: &str,
        candidates: Vec<LeaseCandidate>,
    ) -> Option<Vec<GrantedLease>> {
        let settings = self.engine.queue(queue).map(|queue| queue.record().settings.lease_duration);
        let duration = duration.or(settings).unwrap_or(Duration::seconds(30));
        let consumer = consumer(name);
        for pick in &candidates {
            self.read(queue, pick.sequence);
        }
        match self.apply(Command::Lease {
            queue,
            terms: vec![LeaseTerms { lease_owner, duration, consumer }],
            candidates,
        }) {
            Outcome::NoQueue => None,
            Outcome::Leased(granted) => {
                let epoch = self.engine.record().epoch;
                granted.iter().for_each(|&granted| self.names.granted(queue, granted, epoch));
                Some(granted)
            }
            other => panic!("a grant gave {other:?}"),
        }
    }

    /// Each consumer gets what was published.
    fn read(&mut self, queue: QueueId, sequence: Sequence) {
        let Some(published) = self.names.published_as(queue, sequence) else { return };
        let there = self.engine.queue(queue).is_some_and(|it| {
            it.is_blocked(sequence)
                || it.delivery_state(sequence).is_some()
                || it.is_deleted(published.sub_queue.priority(), sequence)
                || it.is_untracked(published.sub_queue, sequence)
        });
        let kept = self.keep.content(SubQueueId::new(queue, published.sub_queue), sequence);
        assert_eq!(kept.is_some(), there, "{} is kept if and only if it is there", published.label);
        if let Some(kept) = kept {
            let same = kept.content == published.content && kept.published_at == published.at;
            assert!(same && kept.sequence == sequence, "{} is not what was published", published.label);
        }
    }

    fn join(&mut self, queue: &str, name: &str, words: &[&str]) -> Reply {
        let mut limit = Credit { messages: 100, bytes: 16 << 20 };
        for pair in words.chunks(2) {
            match pair {
                [messages, "messages"] => limit.messages = messages.parse().expect("how many"),
                [bytes, "bytes"] => limit.bytes = bytes.parse().expect("how many"),
                _ => panic!("not a credit: {pair:?}"),
            }
        }
        let (queue, lease_owner) = (self.names.queue(queue), self.names.lease_owner(name));
        let unsent = Arc::new(Unsent::default());
        self.unsent.insert(lease_owner, Arc::clone(&unsent));
        self.dispatches.entry(queue).or_default().join(lease_owner, limit, Credit::default(), unsent);
        plain("ok")
    }

    fn dispatch(&mut self, queue: &str) -> Reply {
        let id = self.names.queue(queue);
        let mut dispatch = self.dispatches.remove(&id).expect("someone joined");
        let mut grants = Vec::new();
        let epoch = self.engine.record().epoch;
        let mut dealer = self.engine.queue(id).map(|queue| Selector::new(queue, epoch));
        for pick in self.candidates(id).take_while(|pick| !self.is_over(id, pick)) {
            let alone = self.engine.queue(id).is_some_and(|queue| queue.needs_isolation(pick.sequence));
            let taker = dealer.as_mut().and_then(|dealer| match alone {
                true if !dealer.has_idle_or_reserve(&mut dispatch, self.now) => None,
                true => dealer.assign_isolated(&mut dispatch, pick.size),
                false => dealer.assign(&mut dispatch, pick.size),
            });
            let Some(lease_owner) = taker else {
                if alone {
                    continue;
                }
                break;
            };
            grants.push((lease_owner, pick));
        }
        self.dispatches.insert(id, dispatch);
        // In an at-most-once queue, a delivery counts as sent only when the script says so.
        if self.engine.queue(id).is_some_and(|queue| !queue.at_most_once()) {
            grants.iter().for_each(|&(lease_owner, pick)| self.sent(lease_owner, pick.size));
        }
        let mut given = Vec::new();
        for run in grants.chunk_by(|a, b| a.0 == b.0) {
            let name = self.names.holder_name(run[0].0).to_owned();
            let candidates = run.iter().map(|&(_, pick)| pick).collect();
            let granted = self
                .grant(id, LeaseOwner::Stream(run[0].0), None, &name, candidates)
                .expect("the queue is there");
            assert_eq!(granted.len(), run.len(), "what is ready can be leased");
            given
                .extend(granted.iter().map(|granted| format!("{name}:{}", self.names.receipt(id, *granted))));
        }
        fact(list(given))
    }

    fn took(&mut self, queue: &str, name: &str, message: &str) -> Reply {
        let (queue, lease_owner) = (self.names.queue(queue), self.names.lease_owner(name));
        let size = self.names.size(queue, self.names.message(message).1);
        self.sent(lease_owner, size);
        self.dispatches.get_mut(&queue).expect("someone joined").readmit(lease_owner);
        plain("ok")
    }

    fn sent(&self, lease_owner: LeaseOwnerId, size: u32) {
        let _ = self.unsent[&lease_owner].sent(Credit { messages: 1, bytes: u64::from(size) });
    }

    fn lease_ref(
        &mut self,
        words: &[&str],
        command: impl FnOnce(QueueId, Vec<LeaseRef>) -> Command,
    ) -> Reply {
        let epoch = self.engine.record().epoch;
        let named: Vec<_> = words.iter().map(|word| self.names.lease_ref(word, epoch)).collect();
        let queue = named.first().expect("a receipt").0;
        assert!(named.iter().all(|(other, _)| *other == queue), "one command settles in one queue");
        match self.apply(command(queue, named.iter().map(|(_, lease_ref)| *lease_ref).collect())) {
            Outcome::NoQueue => fact("no-queue"),
            Outcome::ReceiptsApplied(failures) if failures.is_empty() => plain("ok"),
            Outcome::ReceiptsApplied(failures) => {
                let mut results = vec!["ok"; named.len()];
                for (place, failure) in failures {
                    results[place] = word(failure);
                }
                fact(results.join(" "))
            }
            other => panic!("claims gave {other:?}"),
        }
    }

    fn resume(&mut self, queue: &str, name: &str, receipts: &[&str]) -> Reply {
        let epoch = self.engine.record().epoch;
        let (queue, lease_owner) = (self.names.queue(queue), self.names.lease_owner(name));
        let lease_refs: Vec<_> = receipts.iter().map(|word| self.names.lease_ref(word, epoch).1).collect();
        let offer = LeaseTerms {
            lease_owner: LeaseOwner::Stream(lease_owner),
            duration: Duration::seconds(30),
            consumer: consumer(name),
        };
        match self.apply(Command::Resume { queue, terms: offer, lease_refs }) {
            Outcome::NoQueue => fact("no-queue"),
            Outcome::Resumed(resumed) if resumed.failures.is_empty() => plain("ok"),
            Outcome::Resumed(resumed) => {
                let mut results = vec!["ok"; receipts.len()];
                resumed.failures.into_iter().for_each(|(place, why)| results[place] = word(why));
                fact(results.join(" "))
            }
            other => panic!("a session that came back gave {other:?}"),
        }
    }

    fn release(&mut self, queue: &str, name: &str, charged: CountedAttempts, limit: u32) -> Reply {
        let (queue, lease_owner) = (self.names.queue(queue), self.names.lease_owner(name));
        if let Some(dispatch) = self.dispatches.get_mut(&queue) {
            dispatch.leave(lease_owner);
        }
        self.tell(Command::Release { queue, lease_owner, counted: charged, limit })
    }

    fn timers(&mut self, limit: u32) -> Reply {
        match self.apply(Command::FireTimers { limit }) {
            Outcome::Requeued { messages } => plain(format!("{messages} expired")),
            other => panic!("an expiry gave {other:?}"),
        }
    }

    fn restart(&mut self, limit: u32, grace: Duration) -> Reply {
        let before = digest(&self.engine);
        self.engine = self.keep.restart();
        assert_eq!(digest(&self.engine), before, "another engine came back after\n{}", self.text);
        self.names.restarted();
        self.dispatches.clear();
        self.tell(Command::StartEpoch { limit, grace })
    }

    fn purge_in_parts(&mut self, queue: &str, limit: u32) -> Reply {
        let queue = self.names.queue(queue);
        let until = self.engine.queue(queue).expect("a queue").next_sequence();
        let Outcome::Purged { messages } = self.apply(Command::PurgeUntracked { queue }) else {
            panic!("a purge gave something else")
        };
        let (mut gone, mut from) = (messages, Some(Sequence(0)));
        while let Some(next) = from {
            match self.apply(Command::PurgeTracked { queue, from: next, until, limit }) {
                Outcome::PurgedPart { messages, next } => {
                    assert!(messages <= u64::from(limit), "a part takes {limit} at most");
                    (gone, from) = (gone + messages, next);
                }
                other => panic!("a part of a purge gave {other:?}"),
            }
            self.engine.verify();
        }
        plain(format!("{gone} gone"))
    }

    fn depth(&mut self, queue: &str) -> Reply {
        let depth = self.engine.queue(self.names.queue(queue)).map(bbq_engine::Queue::depth);
        fact(depth.map_or("no-queue".to_owned(), |depth| {
            let mut text = format!("{} ready {} leased {} bytes", depth.ready, depth.leased, depth.bytes);
            for (count, name) in
                [(depth.delayed, "delayed"), (depth.dead, "dead"), (depth.blocked, "blocked")]
            {
                if count > 0 {
                    text += &format!(" {count} {name}");
                }
            }
            text
        }))
    }

    fn ready(&mut self, queue: &str) -> Reply {
        let id = self.names.queue(queue);
        let attempt = |sequence| {
            self.engine.queue(id)?.delivery_state(sequence).map(|delivery_state| delivery_state.attempt)
        };
        let ready = self.candidates(id).map(|LeaseCandidate { sequence, .. }| match attempt(sequence) {
            Some(attempt) => self.names.receipt(id, GrantedLease { sequence, attempt, counted: 0 }),
            None => self.names.label(id, sequence),
        });
        fact(list(ready))
    }

    fn freed(&mut self) -> Reply {
        fact(list(
            self.effects
                .ended_leases
                .iter()
                .map(|freed| format!("{}:{}", self.names.holder_name(freed.lease_owner), freed.size)),
        ))
    }
}

fn number(text: &str) -> u32 {
    text.parse().expect("a number")
}

fn pick(sequence: Sequence, message: &Published) -> LeaseCandidate {
    let (size, priority) = (message.content.size(), message.sub_queue.priority());
    LeaseCandidate { sequence, size, terms_index: Some(0), priority, key: message.key }
}

/// So many copies, and any number of comparisons.
pub(super) fn budget(copies: u64) -> RouteBudget {
    RouteBudget { copies, comparisons: u64::MAX }
}
