//! The interpreter for scripts. Each line is a command, optionally followed by `->` and its expected result.
//! A line without `->` must succeed. After each line, the engine's invariants and the store are checked.
//!
//! ```text
//! COMMAND                              MEANING                                   EXAMPLE RESULTS
//! queue q SETTINGS                     create; see `syntax::apply_settings`      exists, conflict, cycle
//! update q SETTINGS                    change some settings                      not-empty, cycle
//! purge q [by 2], delete q             purge, optionally in steps; delete        3 gone, in-use
//! purge q untracked|tracked            the first step alone; all the others      3 gone
//! topic t, drop t                      create or delete a topic                  exists, no-topic
//! bind t q a.* [+k=v], unbind ...      `-` is the empty pattern                  no-queue, no-binding
//!
//! publish q MESSAGES                   see `syntax::parse_messages`              full, c=b (a duplicate)
//! send t a.b [+k=v] MESSAGES           publish to a topic                        a.q b.q, none
//! request [owner/]p 5 3 publish|send   request 5 of producer p, which has        repeat a b, reused,
//!                                      confirmed all requests before 3           too-old, unknown
//! transact x ack a#1 publish q c ...   a transaction with id x, or `-` for none  c.q, stale a#1 gone
//!
//! join q s [2 messages] [100 bytes]    connect stream s with this credit
//!          [8 concurrent]              and this concurrency
//! dispatch q                           dispatch to the joined streams            s:a#1 expired:b blocked:c
//! sent q s a                           s has sent at-most-once message a
//! lease q [2] [30s] [by s]             dispatch once, to stream s alone          a#1 b#1, none
//! receive q [2] [30s] [by r]           the same for a Receive call
//! grant q a b [by s]                   a Lease command, bypassing the dispatcher a#1
//!
//! ack a#1 b#1, extend 10s a#1          one result per receipt                    ok gone, expired
//! nack [after 5s|dead|unstarted] a#1
//! snooze 5s a#1
//! release q s [uncounted]              s ended its stream, or the server did     2 released
//! release q s up to 2                  one bounded step of a release
//! detach q s%x 3s [uncounted]          the same with a session, which has 3 s    2 detached
//! detach q s%x 3s up to 2              one bounded step of that
//! resume q t%x a#1 b#1                 session x resumes as stream t             ok expired
//!
//! drop q a b, drop q 2                 overflow: these, or the first two         2 gone
//! remove q a b                         delete messages in any state              2 gone
//! promote q a b                        end their delays                          1 released
//! expire q                             expire the front of each sub-queue        a b, none
//! expire q a b                         expire these, if they are waiting         2 gone
//! dead-letter q                        move dead messages; adds ' to the label   a', no-target
//! redrive q 2 [of p]                   move dead letters back to their source    a'', none
//! redrive-only q a' b'                 the same for selected messages
//! prune 2                              prune expired deduplication ids
//!
//! wait 30s, advance 30s                let time pass; `advance` also fires timers
//! timers 2                             fire at most 2 timers                     1 expired
//! restart [waiting 10s|up to 2]        restore from the store, in a new epoch    1 released
//! end sessions, end streams up to 2    release the leases of earlier epochs      2 released
//!
//! depth q                              also delayed, dead and blocked, if any    1 ready 2 leased 3 bytes
//! ready q                              the ready messages in delivery order      a#2 b c
//! uncounted a, reason a                uncounted attempts; dead-letter reason    2, max_attempts
//! crashes a, failure a                 crashes held against it; last failure     1, s: the lease expired
//! deadline                             the time until the next timer             30s, none
//! ended                                owner:size of the leases that just ended  s:1
//! ```
//!
//! A message is its label or `queue/sequence`. A receipt is `message#attempt` or `message#attempt@epoch`.
//! A stream named `s%x` belongs to session `x`.

mod delivery;
pub mod paging;
mod removal;
pub mod store;
pub mod syntax;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use bbq_engine::{
    Created, Effects, Engine, GrantedLease, Outcome, PriorResult, PublishError, ReadyClass, RouteBudget,
    StaleAck, TopicOutcome, Updated,
};
use bbq_types::{
    Binding, Command, Consumer, Content, DeliveryState, Duration, Envelope, Fanout, IdempotencyKey,
    LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, PackedAttributes, ProducerName, ProducerRequest,
    Publication, QueueId, Retry, Sequence, SessionId, StreamEnd, SubQueue, SubQueueId, Timestamp,
    TopicCommand, TransactionId, TransactionName,
};

use self::paging::Paging;
use self::store::{MemoryStore, ScriptStore, digest};
use self::syntax::{
    Names, NewMessages, Published, apply_settings, attributes, base_settings, failure_name, format_duration,
    list, parse_duration, parse_messages, split_words,
};
use crate::{QueueConsumers, UnsentCounters};

/// Runs a script without paging and then with all messages paged, and panics at the first line with an
/// unexpected result.
pub fn check(text: &str) {
    for paging in [None, Some(Paging::new(100, usize::MAX))] {
        let mut script = Script::new(MemoryStore::default(), paging);
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
            script.step(line);
        }
    }
}

/// A running script.
pub struct Script<S> {
    pub engine: Engine,
    pub now: Timestamp,
    /// The lines run so far.
    pub text: String,
    pub store: S,
    paging: Option<Paging>,
    names: Names,
    consumers: BTreeMap<QueueId, QueueConsumers>,
    unsent: BTreeMap<LeaseOwnerId, Arc<UnsentCounters>>,
    effects: Effects,
    /// Set by a `request` prefix, for the publish on the same line.
    request: Option<ProducerRequest>,
}

/// The result of a line.
struct Reply {
    text: String,
    /// Whether the line may omit this result.
    is_optional: bool,
}

/// The text after a `%` in the name is the consumer's session.
fn consumer(name: &str) -> Arc<Consumer> {
    let session =
        name.split_once('%').map(|(_, id)| SessionId([xxhash_rust::xxh3::xxh3_64(id.as_bytes()), 0]));
    Arc::new(Consumer { name: name.to_owned(), session, ..Consumer::default() })
}

fn optional(text: impl Into<String>) -> Reply {
    Reply { text: text.into(), is_optional: true }
}

fn required(text: impl Into<String>) -> Reply {
    Reply { text: text.into(), is_optional: false }
}

impl<S: ScriptStore> Script<S> {
    /// Starts with an empty engine in epoch 1.
    pub fn new(store: S, paging: Option<Paging>) -> Self {
        let mut script = Self {
            engine: Engine::default(),
            now: Timestamp(1_000_000),
            text: String::new(),
            store,
            paging,
            names: Names::default(),
            consumers: BTreeMap::new(),
            unsent: BTreeMap::new(),
            effects: Effects::default(),
            request: None,
        };
        script.apply(Command::StartEpoch { limit: u32::MAX, grace: Duration::default() });
        script
    }

    /// Runs one line, and panics if the result is unexpected. `-> ?` accepts any result and records it.
    pub fn step(&mut self, line: &str) {
        let (command, expected) = match line.split_once("->") {
            Some((command, expected)) => (command, Some(split_words(expected).join(" "))),
            None => (line, None),
        };
        writeln!(self.text, "{}", line.trim_end_matches('?')).expect("writing to a string cannot fail");
        let words = split_words(command);
        self.page_in_for(&words);
        let reply = self.run(&words);
        match expected.as_deref() {
            Some("?") => {
                self.text.truncate(self.text.trim_end().len());
                writeln!(self.text, " {}", reply.text).expect("writing to a string cannot fail");
            }
            Some(expected) if expected == reply.text => {}
            None if reply.is_optional => {}
            Some(_) | None => {
                panic!("`{line}` gave {}; it is the last line of\n{}", reply.text, self.text)
            }
        }
        self.page_out();
        self.engine.verify();
        self.store.verify(&self.engine);
    }

    fn run(&mut self, words: &[&str]) -> Reply {
        match words {
            ["queue", queue, settings @ ..] => self.create(queue, settings),
            ["update", queue, settings @ ..] => self.update(queue, settings),
            ["dead-letter", queue] => self.dead_letter(queue),
            ["redrive", queue, count] => self.redrive(queue, count, None),
            ["redrive", queue, count, "of", source] => self.redrive(queue, count, Some(source)),
            ["reason", message] => self.reason(message),
            ["publish", queue, messages @ ..] => self.publish(queue, messages),
            ["request", producer, number, first_unconfirmed, rest @ ..] => {
                let (owner, id) = producer.split_once('/').unwrap_or(("me", producer));
                let id = xxhash_rust::xxh3::xxh3_128(id.as_bytes()).into();
                self.request = Some(ProducerRequest {
                    producer: ProducerName { owner: owner.into(), id },
                    request_sequence: number.parse().expect("a number"),
                    first_unconfirmed_sequence: first_unconfirmed.parse().expect("a number"),
                    request_hash: xxhash_rust::xxh3::xxh3_64(rest.join(" ").as_bytes()),
                });
                self.run(rest)
            }
            ["topic", topic] => {
                self.apply_and_reply(Command::Topic(TopicCommand::Create(topic.parse().expect(topic))))
            }
            ["drop", topic] => {
                self.apply_and_reply(Command::Topic(TopicCommand::Delete(topic.parse().expect(topic))))
            }
            ["bind", topic, queue, pattern, attributes @ ..] => {
                let binding = self.binding(queue, pattern, attributes);
                self.apply_and_reply(Command::Topic(TopicCommand::Bind(topic.parse().expect(topic), binding)))
            }
            ["unbind", topic, queue, pattern, attributes @ ..] => {
                let binding = self.binding(queue, pattern, attributes);
                self.apply_and_reply(Command::Topic(TopicCommand::Unbind(
                    topic.parse().expect(topic),
                    binding,
                )))
            }
            ["send", topic, key, messages @ ..] => self.send(topic, key, messages),
            ["transact", id, parts @ ..] => self.transact(id, parts),
            ["lease", queue, terms @ ..] => self.lease(queue, LeaseOwner::Stream, terms),
            ["receive", queue, terms @ ..] => self.lease(queue, LeaseOwner::Receive, terms),
            ["grant", queue, candidates @ .., "by", name] => self.grant(queue, name, candidates),
            ["grant", queue, candidates @ ..] => self.grant(queue, "s", candidates),
            ["join", queue, name, credit @ ..] => self.join(queue, name, credit),
            ["dispatch", queue] => self.dispatch(queue),
            ["sent", queue, name, message] => self.sent(queue, name, message),
            ["ack", receipts @ ..] => {
                self.apply_receipts(receipts, |queue, lease_refs| Command::Ack { queue, lease_refs })
            }
            ["nack", "after", delay, receipts @ ..] => {
                self.nack(receipts, Retry::After(parse_duration(delay)))
            }
            ["snooze", delay, receipts @ ..] => self.nack(receipts, Retry::Snooze(parse_duration(delay))),
            ["nack", "unstarted", receipts @ ..] => self.nack(receipts, Retry::Unstarted),
            ["nack", "dead", receipts @ ..] => self.nack(receipts, Retry::Never),
            ["nack", receipts @ ..] => self.nack(receipts, Retry::Backoff),
            ["extend", duration, receipts @ ..] => {
                let duration = parse_duration(duration);
                self.apply_receipts(receipts, |queue, lease_refs| Command::Extend {
                    queue,
                    lease_refs,
                    duration,
                })
            }
            ["release", queue, name] => self.release(queue, name, StreamEnd::Consumer, u32::MAX),
            ["release", queue, name, "uncounted"] => self.release(queue, name, StreamEnd::Server, u32::MAX),
            ["detach", queue, name, wait, options @ ..] => self.detach(queue, name, wait, options),
            ["resume", queue, name, receipts @ ..] => self.resume(queue, name, receipts),
            ["release", queue, name, "up", "to", limit] => {
                self.release(queue, name, StreamEnd::Consumer, number(limit))
            }
            ["drop", queue, candidates @ ..] => self.drop_messages(queue, candidates),
            ["remove", queue, words @ ..] => self.delete_messages(queue, words),
            ["promote", queue, words @ ..] => {
                let sequences = words.iter().map(|word| self.names.message(word).1).collect();
                self.apply_and_reply(Command::Promote { queue: self.names.queue(queue), sequences })
            }
            ["redrive-only", queue, words @ ..] => self.redrive_selected(queue, words),
            ["expire", queue] => self.expire(queue),
            ["expire", queue, words @ ..] => self.expire_named(queue, words),
            ["prune", limit] => {
                self.apply_and_reply(Command::Prune { limit: limit.parse().expect("a number") })
            }
            ["purge", queue] => self.apply_and_reply(Command::PurgeQueue { queue: self.names.queue(queue) }),
            ["purge", queue, "by", limit] => self.purge_in_steps(queue, number(limit)),
            ["purge", queue, "untracked"] => {
                self.apply_and_reply(Command::PurgeUntracked { queue: self.names.queue(queue) })
            }
            ["purge", queue, "tracked"] => optional(format!("{} gone", self.purge_tracked(queue, u32::MAX))),
            ["delete", queue] => {
                self.apply_and_reply(Command::DeleteQueue { queue: self.names.queue(queue) })
            }
            ["wait", duration] => {
                self.now = self.now.after(parse_duration(duration));
                optional("ok")
            }
            ["advance", duration] => {
                self.now = self.now.after(parse_duration(duration));
                self.apply_and_reply(Command::FireTimers { limit: u32::MAX });
                optional("ok")
            }
            ["timers", limit] => self.timers(limit.parse().expect("a number")),
            ["restart"] => self.restart(u32::MAX, Duration::default()),
            ["restart", "waiting", grace] => self.restart(u32::MAX, parse_duration(grace)),
            ["restart", "up", "to", limit] => self.restart(number(limit), Duration::default()),
            ["end", "streams", "up", "to", limit] => {
                self.apply_and_reply(Command::ReleaseOldStreams { limit: number(limit), sessions: false })
            }
            ["end", "sessions"] => {
                self.apply_and_reply(Command::ReleaseOldStreams { limit: u32::MAX, sessions: true })
            }
            ["depth", queue] => self.depth(queue),
            ["ready", queue] => self.ready(queue),
            ["uncounted", message] => {
                required(list(self.delivery_state(message).map(|state| state.uncounted.to_string())))
            }
            ["crashes", message] => {
                let history = self.delivery_state(message).and_then(|state| state.history.as_ref());
                required(history.map_or(0, |history| history.crashes).to_string())
            }
            ["failure", message] => {
                let failure = self.delivery_state(message).and_then(DeliveryState::last_failure);
                required(list(failure.map(|failure| format!("{}: {}", failure.consumer.name, failure.error))))
            }
            ["deadline"] => {
                let first = self.engine.next_deadline();
                required(first.map_or("none".to_owned(), |at| format_duration(at.since(self.now))))
            }
            ["ended"] => self.ended_leases(),
            _ => panic!("no such command: {}", words.join(" ")),
        }
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.effects = Effects::default();
        let outcome = self.engine.apply(self.now, command.clone(), &mut self.effects);
        self.store.entry(&mut self.engine, self.now, &[command], &self.effects);
        self.update_credit();
        outcome
    }

    fn delivery_state(&self, message: &str) -> Option<&DeliveryState> {
        let (queue, sequence) = self.names.message(message);
        self.engine.queue(queue)?.delivery_state(sequence)
    }

    fn apply_and_reply(&mut self, command: Command) -> Reply {
        match self.apply(command) {
            Outcome::NoQueue => required("no-queue"),
            Outcome::Started { released, .. } | Outcome::Requeued { messages: released } => {
                optional(format!("{released} released"))
            }
            Outcome::Detached { messages } => optional(format!("{messages} detached")),
            Outcome::Created(Created::New(_))
            | Outcome::Paged { .. }
            | Outcome::Pruned
            | Outcome::ClockSet
            | Outcome::RowsChanged => optional("ok"),
            Outcome::Dropped { messages } => optional(format!("{messages} gone")),
            Outcome::Created(Created::Existed(_)) => required("exists"),
            Outcome::Created(Created::Conflict) => required("conflict"),
            Outcome::Updated(Updated::NotEmpty(_)) => required("not-empty"),
            Outcome::Created(Created::Cycle(_)) | Outcome::Updated(Updated::Cycle(_)) => required("cycle"),
            Outcome::Updated(Updated::Done) => optional("ok"),
            Outcome::DeadLetterQueueOf(_) => required("in-use"),
            Outcome::Deleted { messages } | Outcome::Purged { messages } => {
                optional(format!("{messages} gone"))
            }
            Outcome::QueueBound { topic, .. } => required(format!("bound to {topic}")),
            Outcome::Topic(outcome) => match outcome {
                TopicOutcome::Done => optional("ok"),
                TopicOutcome::Unchanged => required("exists"),
                TopicOutcome::NoTopic => required("no-topic"),
                TopicOutcome::NoQueue => required("no-queue"),
                TopicOutcome::NoBinding => required("no-binding"),
                TopicOutcome::Full => required("full"),
            },
            Outcome::Leased(_)
            | Outcome::ReceiptsApplied(_)
            | Outcome::Resumed(_)
            | Outcome::PurgedPart { .. }
            | Outcome::Moved { .. }
            | Outcome::Expired { .. }
            | Outcome::Published(_)
            | Outcome::PublishFailed(_) => {
                unreachable!("these outcomes are handled by the lines that cause them")
            }
        }
    }

    fn create(&mut self, name: &str, words: &[&str]) -> Reply {
        let mut settings = base_settings();
        apply_settings(&mut settings, words);
        let next = self.engine.record().next_queue;
        let reply = self.apply_and_reply(Command::CreateQueue { name: name.parse().expect(name), settings });
        if reply.is_optional {
            self.names.created(name, next);
        }
        reply
    }

    fn update(&mut self, name: &str, words: &[&str]) -> Reply {
        let queue = self.names.queue(name);
        let now = self.engine.queue(queue).map(|queue| queue.settings().clone());
        let mut settings = now.unwrap_or_else(base_settings);
        apply_settings(&mut settings, words);
        self.apply_and_reply(Command::UpdateQueue { queue, settings })
    }

    fn nack(&mut self, receipts: &[&str], retry: Retry) -> Reply {
        self.apply_receipts(receipts, |queue, lease_refs| Command::Nack {
            queue,
            lease_refs,
            retry,
            reason: "".into(),
        })
    }

    fn publish(&mut self, queue: &str, words: &[&str]) -> Reply {
        let queue = self.names.queue(queue);
        let parsed = parse_messages(words);
        let publication = Publication::to(queue, parsed.messages.clone());
        match self.apply_publication(publication, &parsed, "") {
            Ok(mut stored) => {
                stored.retain(|label| label.contains('='));
                if stored.is_empty() { optional("ok") } else { required(stored.join(" ")) }
            }
            Err(error) => self.publish_error(&error, &[]),
        }
    }

    fn binding(&self, queue: &str, pattern: &str, pairs: &[&str]) -> Binding {
        let pattern = if pattern == "-" { "" } else { pattern };
        let queue = self.names.queue(queue);
        Binding { queue, pattern: pattern.parse().expect("a pattern"), attributes: attributes(pairs) }
    }

    /// A message that goes to several queues gets the queue's name appended to its label.
    fn send(&mut self, topic: &str, key: &str, words: &[&str]) -> Reply {
        let split = words.iter().take_while(|word| word.starts_with('+')).count();
        let (given, words) = words.split_at(split);
        let key = if key == "-" { "" } else { key }.parse().expect("a key");
        let topic = topic.parse().expect(topic);
        self.effects = Effects::default();
        let attributes = vec![PackedAttributes::from(&attributes(given)); words.len()];
        let Ok(fanouts) = self.engine.route(&topic, &key, &attributes, &mut budget(u64::MAX)) else {
            return required("no-topic");
        };
        if fanouts.is_empty() {
            return required("none");
        }
        let parsed = parse_messages(words);
        let messages = parsed.messages.clone();
        let fanouts = fanouts.into();
        match self.apply_publication(
            Publication { messages, fanouts, ..Publication::default() },
            &parsed,
            ".",
        ) {
            Ok(stored) => required(list(stored)),
            Err(error) => self.publish_error(&error, &[]),
        }
    }

    /// Applies a publication and returns each message's label, or `label=original` for a duplicate. If
    /// `separator` is not empty, it is appended to the labels along with the queue name.
    #[expect(clippy::panic_in_result_fn, reason = "test code")]
    fn apply_publication(
        &mut self,
        publication: Publication,
        NewMessages { labels, messages }: &NewMessages,
        separator: &str,
    ) -> Result<Vec<String>, PublishError> {
        let id = self.request.take().map(IdempotencyKey::Producer).or(publication.id);
        let fanouts = publication.fanouts.clone();
        let published = match self.apply(Command::Publish(Publication { id, ..publication })) {
            Outcome::Published(published) => published,
            Outcome::PublishFailed(error) => return Err(error),
            other => panic!("a publication gave {other:?}"),
        };
        let mut stored = Vec::new();
        for (fanout, published) in fanouts.iter().zip(&published) {
            let from = fanout.from as usize;
            let numbered: Vec<_> = published.sequences(fanout.count as usize).collect();
            for (at, (sequence, duplicate)) in (from..).zip(numbered) {
                let queue = if separator.is_empty() { "" } else { self.names.queue_name(fanout.queue) };
                let label = format!("{}{separator}{queue}", labels[at]);
                if duplicate {
                    stored.push(format!("{label}={}", self.names.label(fanout.queue, sequence)));
                    continue;
                }
                stored.push(label.clone());
                let content = messages[at].clone();
                let sub_queue = self.sub_queue_of(fanout.queue, &content);
                let message = Published { label, at: self.now, content, sub_queue, source: None };
                self.names.published(fanout.queue, sequence, message);
            }
        }
        Ok(stored)
    }

    fn publish_error(&self, error: &PublishError, receipts: &[Vec<&str>]) -> Reply {
        required(match error {
            PublishError::NoQueue => "no-queue".to_owned(),
            PublishError::Full(..) => "full".to_owned(),
            PublishError::Stale(StaleAck { queue_index, receipt_index, reason }) => {
                format!("stale {} {}", receipts[*queue_index][*receipt_index], failure_name(*reason))
            }
            PublishError::Idempotency(PriorResult::Completed(stored)) => {
                let (fanouts, published) = stored.unpack();
                let sequences = fanouts.iter().zip(&published).flat_map(|(fanout, published)| {
                    let numbered = published.sequences(fanout.count as usize);
                    numbered.map(|(sequence, _)| self.names.label(fanout.queue, sequence))
                });
                format!("repeat {}", list(sequences))
            }
            PublishError::Idempotency(PriorResult::IdReused) => "reused".to_owned(),
            PublishError::Idempotency(PriorResult::SequenceTooOld) => "too-old".to_owned(),
            PublishError::Idempotency(PriorResult::OutcomeUnknown) => "unknown".to_owned(),
            PublishError::Idempotency(PriorResult::TooManyProducers(producers)) => {
                format!("{producers} producers")
            }
        })
    }

    /// The labels of the published messages get `.queue` appended.
    fn transact(&mut self, id: &str, parts: &[&str]) -> Reply {
        let now = self.engine.record().epoch;
        let id = (id != "-").then(|| {
            let name =
                TransactionName { namespace: String::new(), owner: "me".to_owned(), id: id.to_owned() };
            let request = [xxhash_rust::xxh3::xxh3_64(parts.join(" ").as_bytes()), 0];
            IdempotencyKey::Transaction(TransactionId { name: name.into(), request_hash: request })
        });
        let mut publication = Publication { id, ..Publication::default() };
        let mut all = NewMessages::default();
        let mut receipts: Vec<Vec<&str>> = Vec::new();
        let is_verb = |word: &&str| matches!(*word, "ack" | "publish" | "send");
        let begins = (0..parts.len()).filter(|&at| is_verb(&parts[at]));
        let ends = begins.clone().skip(1).chain([parts.len()]);
        for part in begins.zip(ends).map(|(begin, end)| &parts[begin..end]) {
            let from = u32::try_from(all.labels.len()).expect("fits in u32");
            let (fanouts, words) = match part {
                ["ack", words @ ..] => {
                    let named: Vec<_> = words.iter().map(|word| self.names.lease_ref(word, now)).collect();
                    let queue = named.first().expect("a receipt").0;
                    publication.acks.push((queue, named.iter().map(|(_, lease_ref)| *lease_ref).collect()));
                    receipts.push(words.to_vec());
                    continue;
                }
                ["publish", queue, words @ ..] => {
                    let count = u32::try_from(words.len()).expect("fits in u32");
                    (vec![Fanout { queue: self.names.queue(queue), from: 0, count }], words)
                }
                ["send", topic, key, words @ ..] => {
                    let topic = topic.parse().expect(topic);
                    let key = key.parse().expect("a key");
                    let none = vec![PackedAttributes::default(); words.len()];
                    let fanouts = self.engine.route(&topic, &key, &none, &mut budget(u64::MAX));
                    (fanouts.expect("the topic exists"), words)
                }
                other => panic!("no part of a transaction: {other:?}"),
            };
            let NewMessages { labels, messages } = parse_messages(words);
            all.labels.extend(labels);
            all.messages.extend(messages);
            let fanouts = fanouts.into_iter().map(|fanout| Fanout { from: from + fanout.from, ..fanout });
            publication.fanouts.extend(fanouts);
        }
        publication.messages.clone_from(&all.messages);
        match self.apply_publication(publication, &all, ".") {
            Ok(stored) => required(list(stored)),
            Err(error) => self.publish_error(&error, &receipts),
        }
    }

    /// The sub-queue that the engine assigns to `content`.
    fn sub_queue_of(&self, queue: QueueId, content: &Content) -> SubQueue {
        let Envelope { priority, delay, .. } = content.envelope().unwrap_or_default();
        let Some(queue) = self.engine.queue(queue) else { return SubQueue::default() };
        if queue.supports_delays() && delay > Duration::default() {
            return SubQueue::delayed(priority);
        }
        queue.sub_queue_for(priority)
    }

    /// The ready messages, in delivery order.
    fn ready_of(&self, id: QueueId) -> Vec<Sequence> {
        let Some(queue) = self.engine.queue(id) else { return Vec::new() };
        let mut ready = Vec::new();
        for priority in queue.ready_priorities() {
            for class in queue.class_order() {
                ready.extend(queue.ready_of(priority, class));
                let sub_queue = SubQueue::of(priority);
                let untracked = self.names.published_from(id, queue.sub_queue(priority).cursor);
                let untracked = untracked.filter(|&(sequence, message)| {
                    class == ReadyClass::New
                        && !queue.is_held_back(sequence)
                        && message.sub_queue == sub_queue
                        && queue.is_untracked(sub_queue, sequence)
                        && !queue.is_held_back(sequence)
                });
                ready.extend(untracked.map(|(sequence, _)| sequence));
            }
        }
        ready
    }

    /// Checks that the store has the message exactly if the engine does, with the published content.
    fn check_stored(&mut self, queue: QueueId, sequence: Sequence) {
        let Some(published) = self.names.published_as(queue, sequence) else { return };
        let exists = self.engine.queue(queue).is_some_and(|queue| {
            queue.is_blocked(sequence)
                || queue.delivery_state(sequence).is_some()
                || queue.is_deleted(published.sub_queue.priority(), sequence)
                || queue.is_untracked(published.sub_queue, sequence)
        });
        let stored = self.store.content(SubQueueId::new(queue, published.sub_queue), sequence);
        assert_eq!(
            stored.is_some(),
            exists,
            "store and engine disagree on whether {} exists",
            published.label
        );
        if let Some(stored) = stored {
            let same = stored.content == published.content && stored.published_at == published.at;
            assert!(same && stored.sequence == sequence, "{} is not what was published", published.label);
        }
    }

    fn apply_receipts(
        &mut self,
        words: &[&str],
        command: impl FnOnce(QueueId, Vec<LeaseRef>) -> Command,
    ) -> Reply {
        let epoch = self.engine.record().epoch;
        let named: Vec<_> = words.iter().map(|word| self.names.lease_ref(word, epoch)).collect();
        let queue = named.first().expect("a receipt").0;
        assert!(named.iter().all(|(other, _)| *other == queue), "one command settles in one queue");
        match self.apply(command(queue, named.iter().map(|(_, lease_ref)| *lease_ref).collect())) {
            Outcome::NoQueue => required("no-queue"),
            Outcome::ReceiptsApplied(failures) if failures.is_empty() => optional("ok"),
            Outcome::ReceiptsApplied(failures) => {
                let mut results = vec!["ok"; named.len()];
                for (index, failure) in failures {
                    results[index] = failure_name(failure);
                }
                required(results.join(" "))
            }
            other => panic!("a command with receipts gave {other:?}"),
        }
    }

    fn resume(&mut self, queue: &str, name: &str, receipts: &[&str]) -> Reply {
        let epoch = self.engine.record().epoch;
        let queue = self.names.queue(queue);
        let lease_owner = self.names.lease_owner(name);
        let lease_refs: Vec<_> = receipts.iter().map(|word| self.names.lease_ref(word, epoch).1).collect();
        let terms = LeaseTerms {
            lease_owner: LeaseOwner::Stream(lease_owner),
            duration: Duration::seconds(30),
            consumer: consumer(name),
        };
        match self.apply(Command::Resume { queue, terms, lease_refs }) {
            Outcome::NoQueue => required("no-queue"),
            Outcome::Resumed(resumed) if resumed.failures.is_empty() => optional("ok"),
            Outcome::Resumed(resumed) => {
                let mut results = vec!["ok"; receipts.len()];
                resumed.failures.into_iter().for_each(|(index, error)| results[index] = failure_name(error));
                required(results.join(" "))
            }
            other => panic!("a resume gave {other:?}"),
        }
    }

    fn release(&mut self, queue: &str, name: &str, ended_by: StreamEnd, limit: u32) -> Reply {
        let queue = self.names.queue(queue);
        let lease_owner = self.names.lease_owner(name);
        if let Some(group) = self.consumers.get_mut(&queue) {
            group.ring.leave(lease_owner);
        }
        self.apply_and_reply(Command::Release { queue, lease_owner, ended_by, limit })
    }

    fn detach(&mut self, queue: &str, name: &str, wait: &str, options: &[&str]) -> Reply {
        let (ended_by, limit) = match options {
            [] => (StreamEnd::Consumer, u32::MAX),
            ["uncounted"] => (StreamEnd::Server, u32::MAX),
            ["up", "to", limit] => (StreamEnd::Consumer, number(limit)),
            _ => panic!("not an option of detach: {options:?}"),
        };
        let queue = self.names.queue(queue);
        let lease_owner = self.names.lease_owner(name);
        if let Some(group) = self.consumers.get_mut(&queue) {
            group.ring.leave(lease_owner);
        }
        let wait = parse_duration(wait);
        self.apply_and_reply(Command::Detach { queue, lease_owner, ended_by, wait, limit })
    }

    fn timers(&mut self, limit: u32) -> Reply {
        match self.apply(Command::FireTimers { limit }) {
            Outcome::Requeued { messages } => optional(format!("{messages} expired")),
            other => panic!("an expiry gave {other:?}"),
        }
    }

    fn restart(&mut self, limit: u32, grace: Duration) -> Reply {
        let before = digest(&self.engine);
        self.engine = self.store.restart();
        assert_eq!(digest(&self.engine), before, "the restored engine differs after\n{}", self.text);
        self.names.restarted();
        self.consumers.clear();
        self.apply_and_reply(Command::StartEpoch { limit, grace })
    }

    fn purge_in_steps(&mut self, queue: &str, limit: u32) -> Reply {
        let command = Command::PurgeUntracked { queue: self.names.queue(queue) };
        let Outcome::Purged { messages } = self.apply(command) else { panic!("a purge gave something else") };
        optional(format!("{} gone", messages + self.purge_tracked(queue, limit)))
    }

    fn purge_tracked(&mut self, queue: &str, limit: u32) -> u64 {
        let queue = self.names.queue(queue);
        let until = self.engine.queue(queue).expect("a queue").next_sequence();
        let mut gone = 0;
        let mut from = Some(Sequence(0));
        while let Some(next) = from {
            match self.apply(Command::PurgeTracked { queue, from: next, until, limit }) {
                Outcome::PurgedPart { messages, next } => {
                    assert!(messages <= u64::from(limit), "a step exceeded its limit of {limit}");
                    (gone, from) = (gone + messages, next);
                }
                other => panic!("a part of a purge gave {other:?}"),
            }
            self.engine.verify();
        }
        gone
    }

    fn depth(&mut self, queue: &str) -> Reply {
        let depth = self.engine.queue(self.names.queue(queue)).map(bbq_engine::Queue::depth);
        required(depth.map_or("no-queue".to_owned(), |depth| {
            let mut text = format!("{} ready {} leased {} bytes", depth.ready, depth.leased, depth.bytes);
            for (count, name) in [
                (depth.scheduled + depth.retrying, "delayed"),
                (depth.dead, "dead"),
                (depth.blocked, "blocked"),
            ] {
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
        let barrier = self.engine.queue(id).and_then(bbq_engine::Queue::fifo_barrier);
        let ready = self
            .ready_of(id)
            .into_iter()
            .filter(|&sequence| barrier.is_none_or(|barrier| sequence < barrier));
        let ready = ready.map(|sequence| match attempt(sequence) {
            Some(attempt) => self.names.receipt(id, GrantedLease { sequence, attempt, counted_attempts: 0 }),
            None => self.names.label(id, sequence),
        });
        required(list(ready))
    }

    /// The leases that the last command ended, grouped by owner.
    fn ended_leases(&mut self) -> Reply {
        let ended = self.effects.ended_leases.iter();
        let mut ended: Vec<_> =
            ended.map(|ended| (self.names.owner_name(ended.lease_owner), ended.size)).collect();
        ended.sort_by_key(|&(name, _)| name);
        required(list(ended.into_iter().map(|(name, size)| format!("{name}:{size}"))))
    }
}

fn number(text: &str) -> u32 {
    text.parse().expect("a number")
}

/// A budget of `copies` messages, with unlimited comparisons.
pub fn budget(copies: u64) -> RouteBudget {
    RouteBudget { copies, comparisons: u64::MAX }
}
