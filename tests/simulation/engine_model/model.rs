//! The reference model: the behaviour of queues, written for clarity instead of speed.
//!
//! Every message stays in a list with its state, and every query scans that list. There are no indexes or
//! counters that could get out of step. Each operation returns the text that a script expects after `->`.

use std::collections::BTreeSet;

use bbq_engine::ReadyClass;
use bbq_types::OnExpiry;

use super::publications::Topic;

/// The state of the model. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Model {
    pub now: u64,
    pub epoch: u32,
    /// Until when the sessions of earlier epochs keep their leases.
    pub sessions_until: u64,
    /// Indexed by queue id. Includes deleted queues.
    pub queues: Vec<Queue>,
    pub topics: Vec<Topic>,
    /// The id, request text and result of each committed transaction.
    pub transactions: Vec<(String, String, String)>,
    /// The streams connected by `join`.
    pub streams: Vec<Stream>,
    /// The owner and message size of each lease that the last command ended.
    pub ended_leases: Vec<(String, u64)>,
}

/// A queue, alive or deleted.
#[derive(Clone, Debug)]
pub struct Queue {
    pub name: String,
    pub settings: Settings,
    pub alive: bool,
    /// Indexed by sequence minus one. Includes removed messages.
    pub messages: Vec<Message>,
    /// The deduplication ids that are not forgotten, each with its message's index and publish time.
    pub ids: Vec<(String, usize, u64)>,
    /// The first index and the time of each publish that the queue's delay still holds back.
    pub held_back: Vec<(usize, u64)>,
    /// Whether the latest `Lease` command leased a retry.
    pub retry_had_last_turn: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub at_most_once: bool,
    pub buffered: bool,
    pub lease_ms: u64,
    pub fifo: bool,
    pub by_key: bool,
    pub single: bool,
    pub paused: bool,
    /// 0 for no limit.
    pub max_attempts: usize,
    /// The initial delay, multiplier and maximum delay.
    pub backoff: Option<(u64, u64, u64)>,
    /// The dead-letter queue. Without one, dead letters are discarded.
    pub dead: Option<String>,
    pub dead_expired: bool,
    /// The processing timeout; 0 for none.
    pub timeout_ms: u64,
    /// At most a second, for which the engine's delays are exact.
    pub delay_ms: u64,
    pub messages_max: u64,
    pub bytes_max: u64,
    pub drop_oldest: bool,
    pub window_ms: u64,
    /// 0 for no limit.
    pub time_to_live_ms: u64,
}

/// A message in a publish request.
#[derive(Clone, Debug)]
pub struct NewMessage {
    pub label: String,
    pub size: u64,
    pub priority: u32,
    pub delay: u64,
    pub key: Option<String>,
    pub time_to_live: Option<u64>,
    /// The deduplication id.
    pub id: Option<String>,
}

/// A stored or removed message.
#[derive(Clone, Debug)]
pub struct Message {
    pub label: String,
    pub size: u64,
    pub priority: u32,
    /// Whether it was published with a delay.
    pub scheduled: bool,
    pub key: Option<String>,
    pub published_at: u64,
    pub time_to_live: Option<u64>,
    pub state: State,
    /// The epoch of each attempt.
    pub attempts: Vec<u32>,
    pub uncounted: u32,
    /// How many consumers have crashed while they held it.
    pub crashes: u8,
    /// When it is ready again after a failure or a snooze.
    pub ready_at: Option<u64>,
    pub lapsed: Option<Lapsed>,
    /// Whether it became a dead letter, even if that was discarded or has been moved since.
    pub has_died: bool,
    /// Attempt numbers that were skipped when a lease was revoked.
    pub skipped: Vec<usize>,
    /// The queue that it was moved from.
    pub source: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// Never leased.
    Untracked,
    /// Tracked and ready.
    Requeued,
    /// Not ready before this time.
    Delayed(u64),
    Leased(Lease),
    /// Waiting behind earlier messages with the same key.
    Blocked,
    /// Waiting to be dead-lettered, for this reason.
    Dead(&'static str),
    Gone,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub owner: String,
    pub kind: Kind,
    pub epoch: u32,
    pub granted_at: u64,
    pub deadline: u64,
    pub duration: u64,
    pub on_expiry: OnExpiry,
}

/// A lease that has ended, and that its consumer can take back.
#[derive(Clone, Debug)]
pub struct Lapsed {
    pub lease: Lease,
    pub was_counted: bool,
    pub crashes_before: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Stream,
    Receive,
}

/// A stream connected by `join`, with its credit.
#[derive(Clone, Debug)]
pub struct Stream {
    pub queue: usize,
    pub name: String,
    pub messages: usize,
    pub bytes: u64,
    /// The label and size of each at-most-once message that the stream has not sent yet.
    pub unsent: Vec<(String, u64)>,
}

/// A receipt within one queue.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRef {
    pub sequence: usize,
    pub attempt: usize,
    pub epoch: u32,
}

/// A consumer's action on a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Ack,
    Nack(Retry),
    Extend(u64),
}

/// The retry choice of a nack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    Backoff,
    After(u64),
    Never,
    Unstarted,
    Snooze(u64),
}

/// The messages that a publish would store in one queue.
#[derive(Debug)]
pub struct PlannedPublish {
    /// The label of each duplicate, with the index of its original.
    duplicates: Vec<(String, usize)>,
    new: Vec<Message>,
    /// The queue's deduplication ids after the publish.
    ids: Vec<(String, usize, u64)>,
}

impl Message {
    pub fn new(label: String, size: u64, published_at: u64, source: Option<String>) -> Self {
        let attempts = Vec::new();
        let skipped = Vec::new();
        let priority = 0;
        let key = None;
        let scheduled = false;
        let time_to_live = None;
        let state = State::Untracked;
        let uncounted = 0;
        Self {
            label,
            size,
            priority,
            key,
            scheduled,
            published_at,
            time_to_live,
            state,
            attempts,
            uncounted,
            crashes: 0,
            ready_at: None,
            lapsed: None,
            has_died: false,
            skipped,
            source,
        }
    }

    pub fn is_suspect(&self) -> bool {
        self.crashes >= 2
    }

    pub fn exists(&self) -> bool {
        self.state != State::Gone
    }

    /// When its lease or delay ends.
    pub fn deadline(&self) -> Option<u64> {
        match &self.state {
            State::Leased(lease) => Some(lease.deadline),
            State::Delayed(until) => Some(*until),
            State::Untracked | State::Requeued | State::Blocked | State::Dead(_) | State::Gone => None,
        }
    }

    pub fn lease(&self) -> Option<&Lease> {
        match &self.state {
            State::Leased(lease) => Some(lease),
            State::Untracked
            | State::Requeued
            | State::Delayed(_)
            | State::Blocked
            | State::Dead(_)
            | State::Gone => None,
        }
    }

    pub fn receipt(&self) -> String {
        format!("{}#{}", self.label, self.attempts.len())
    }
}

impl Queue {
    /// The ready messages in delivery order: by priority and class. Retries are in the order in which they
    /// became ready.
    pub fn ready(&self) -> Vec<usize> {
        let is_ready = |&index: &usize| {
            let message = &self.messages[index];
            (message.state == State::Untracked && !self.is_held_back(index))
                || if self.settings.by_key { self.is_head(index) } else { message.state == State::Requeued }
        };
        let mut ready: Vec<_> = (0..self.messages.len()).filter(is_ready).collect();
        ready.sort_by_key(|&index| {
            let message = &self.messages[index];
            let class = self.class(index);
            let turn = self.class_order().iter().position(|&other| other == class);
            (
                std::cmp::Reverse(message.priority),
                turn,
                message.ready_at.filter(|_| class != ReadyClass::Suspect && !self.settings.fifo),
            )
        });
        ready
    }

    pub fn class(&self, index: usize) -> ReadyClass {
        match &self.messages[index] {
            message if message.state == State::Untracked => ReadyClass::New,
            _ if self.settings.fifo => ReadyClass::Requeued,
            message if message.is_suspect() => ReadyClass::Suspect,
            message if message.ready_at.is_some() && !message.attempts.is_empty() => ReadyClass::Retry,
            _ => ReadyClass::Requeued,
        }
    }

    pub fn class_order(&self) -> [ReadyClass; 4] {
        let mut order = [ReadyClass::Suspect, ReadyClass::Retry, ReadyClass::Requeued, ReadyClass::New];
        order.rotate_left(if self.retry_had_last_turn { 2 } else { 0 });
        order
    }

    /// Lets a message that was deleted without having been processed be published again.
    pub fn forget_id(&mut self, index: usize) {
        self.ids.retain(|&(_, other, _)| other != index);
    }

    pub fn is_held_back(&self, index: usize) -> bool {
        self.messages[index].state == State::Untracked
            && self.held_back.first().is_some_and(|&(first, _)| first <= index)
    }

    /// Adds messages at the end of the queue.
    pub fn append(&mut self, messages: Vec<Message>) {
        let waiting = messages.iter().find(|message| !message.scheduled && self.settings.delay_ms > 0);
        self.held_back.extend(waiting.map(|message| (self.messages.len(), message.published_at)));
        self.held_back.dedup_by_key(|(_, at)| *at);
        self.messages.extend(messages);
    }

    /// Lets the messages go for which the queue's delay has ended.
    pub fn end_delays(&mut self, now: u64) {
        self.held_back.retain(|&(_, at)| at + self.settings.delay_ms > now);
    }

    pub fn first_untracked(&self, priority: u32) -> Option<usize> {
        let first = |message: &Message| message.state == State::Untracked && message.priority == priority;
        self.messages.iter().position(first)
    }

    /// Whether all messages are in the default sub-queue, which then has no gaps.
    pub fn is_flat(&self) -> bool {
        self.messages.iter().all(|message| message.priority == 0 && !message.scheduled)
    }

    /// The index after the last message that is tracked or removed.
    pub fn high_water_mark(&self) -> usize {
        self.messages
            .iter()
            .rposition(|message| message.state != State::Untracked)
            .map_or(0, |index| index + 1)
    }
}

impl Model {
    /// The index of the existing queue with this name.
    pub fn alive(&self, name: &str) -> Option<usize> {
        self.queues.iter().position(|queue| queue.alive && queue.name == name)
    }

    pub fn create(&mut self, name: &str, settings: Settings) -> String {
        self.ended_leases.clear();
        if let Some(index) = self.alive(name) {
            let same = self.queues[index].settings == settings;
            return if same { "exists" } else { "conflict" }.to_owned();
        }
        if self.is_cycle(name, &settings) {
            return "cycle".to_owned();
        }
        self.queues.push(Queue {
            name: name.to_owned(),
            settings,
            alive: true,
            messages: Vec::new(),
            ids: Vec::new(),
            held_back: Vec::new(),
            retry_had_last_turn: false,
        });
        "ok".to_owned()
    }

    pub fn publish(&mut self, queue: &str, new_messages: &[NewMessage]) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let Some(planned) = self.plan_publish(index, new_messages) else { return "full".to_owned() };
        let duplicates = self.store(index, planned);
        if duplicates.is_empty() { "ok".to_owned() } else { duplicates.join(" ") }
    }

    /// The messages that a publish would store, or `None` if the queue would exceed a limit.
    pub fn plan_publish(&self, index: usize, new_messages: &[NewMessage]) -> Option<PlannedPublish> {
        let now = self.now;
        let queue = &self.queues[index];
        let mut planned = PlannedPublish { duplicates: Vec::new(), new: Vec::new(), ids: queue.ids.clone() };
        for NewMessage { label, size, priority, key, delay, time_to_live, id } in new_messages {
            let known = |(other, _, published_at): &&(String, usize, u64)| {
                id.as_ref() == Some(other) && published_at + queue.settings.window_ms > now
            };
            if let Some((_, first, _)) = planned.ids.iter().rfind(known) {
                planned.duplicates.push((label.clone(), *first));
                continue;
            }
            if let Some(id) = id {
                planned.ids.push((id.clone(), queue.messages.len() + planned.new.len(), now));
            }
            let priority = if queue.is_ordered() { 0 } else { *priority };
            let waits = *delay > 0 && !queue.is_ordered();
            let state = if waits {
                State::Delayed(now + queue.settings.delay_ms.max(*delay))
            } else {
                State::Untracked
            };
            let message = Message::new(label.clone(), *size, now, None);
            let key = key.clone();
            let time_to_live = *time_to_live;
            planned.new.push(Message { priority, key, state, scheduled: waits, time_to_live, ..message });
        }
        let existing = || queue.messages.iter().filter(|message| message.exists()).chain(&planned.new);
        let count = existing().count() as u64;
        let bytes = existing().map(|message| message.size).sum::<u64>();
        let over = |held: u64, max: u64| max > 0 && held > max;
        let Settings { messages_max, bytes_max, drop_oldest, .. } = queue.settings;
        let full =
            !drop_oldest && !planned.new.is_empty() && (over(count, messages_max) || over(bytes, bytes_max));
        (!full).then_some(planned)
    }

    /// Stores the messages and returns `duplicate=original` for each duplicate.
    pub fn store(&mut self, index: usize, planned: PlannedPublish) -> Vec<String> {
        let queue = &mut self.queues[index];
        queue.ids = planned.ids;
        queue.append(planned.new);
        let duplicate = |(label, first): (String, usize)| format!("{label}={}", queue.messages[first].label);
        planned.duplicates.into_iter().map(duplicate).collect()
    }

    /// Removes the first `count` ready messages.
    pub fn drop(&mut self, queue: &str, count: usize) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let ready: Vec<_> = self.queues[queue].ready().into_iter().take(count).collect();
        for &index in &ready {
            self.queues[queue].messages[index].state = State::Gone;
            self.queues[queue].forget_id(index);
        }
        format!("{} gone", ready.len())
    }

    /// Dispatches up to `count` messages to a consumer that starts without leases. Expired messages are
    /// removed if they are at the front, and otherwise end the delivery.
    pub fn lease(&mut self, queue: &str, count: usize, ms: Option<u64>, owner: &str, kind: Kind) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let terms = self.terms(index, ms, owner, kind);
        let queue = &mut self.queues[index];
        if queue.settings.by_key {
            return list(&queue.lease_by_key(count, &terms));
        }
        let mut receipts = Vec::new();
        let mut has_suspect = false;
        let mut refused_priority = None;
        for next in queue.candidates() {
            let is_suspect = queue.messages[next].is_suspect();
            let priority = queue.messages[next].priority;
            if is_suspect && refused_priority == Some(priority) {
                continue;
            }
            let is_expired = queue.is_expired(next, self.now);
            if receipts.len() == count
                || !queue.may_lease(next, owner, self.epoch)
                || queue.would_wait_on_the_clock(next)
                || (is_expired && !receipts.is_empty())
            {
                break;
            }
            if is_expired {
                queue.expire(next);
            } else if is_suspect && std::mem::replace(&mut has_suspect, true) {
                refused_priority = Some(priority);
            } else {
                queue.retry_had_last_turn &= !receipts.is_empty();
                receipts.extend(queue.start_attempt(next, &terms));
            }
        }
        list(&receipts)
    }

    /// A `Lease` command with these candidates.
    pub fn grant(&mut self, queue: &str, candidates: &[usize], owner: &str) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let terms = self.terms(index, None, owner, Kind::Stream);
        let queue = &mut self.queues[index];
        queue.retry_had_last_turn = false;
        list(&candidates.iter().filter_map(|&next| queue.start_attempt(next, &terms)).collect::<Vec<_>>())
    }

    /// A lease that begins now.
    fn terms(&self, queue: usize, ms: Option<u64>, owner: &str, kind: Kind) -> Lease {
        let duration = ms.unwrap_or(self.queues[queue].settings.lease_ms);
        Lease {
            owner: owner.to_owned(),
            kind,
            epoch: self.epoch,
            granted_at: self.now,
            deadline: self.queues[queue].deadline(self.now, self.now + duration),
            duration,
            on_expiry: OnExpiry::Count,
        }
    }

    pub fn purge(&mut self, queue: &str) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let mut gone = 0;
        for message in self.queues[queue].messages.iter_mut().filter(|message| message.exists()) {
            if message.lease().is_none() {
                message.state = State::Gone;
                gone += 1;
            }
        }
        let Queue { ids, messages, held_back, .. } = &mut self.queues[queue];
        held_back.clear();
        ids.retain(|&(_, index, _)| messages[index].exists());
        format!("{gone} gone")
    }

    /// Removes the selected messages in any state.
    pub fn delete_messages(&mut self, queue: &str, selected: &[usize]) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let mut gone = 0;
        for &index in selected {
            if self.queues[queue].messages[index].exists() {
                self.end(queue, index, State::Gone);
                self.queues[queue].forget_id(index);
                gone += 1;
            }
        }
        format!("{gone} gone")
    }

    /// Ends the delays of the selected messages.
    pub fn promote(&mut self, queue: &str, selected: &[usize]) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let mut released = 0;
        for &index in selected {
            if matches!(self.queues[queue].messages[index].state, State::Delayed(_)) {
                released += self.fire_timer(queue, index);
            }
        }
        format!("{released} released")
    }

    pub fn delete(&mut self, queue: &str) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        if let Some(topic) = self.bound(queue) {
            return format!("bound to {topic}");
        }
        let name = Some(self.queues[queue].name.clone());
        if self.queues.iter().any(|other| other.alive && other.settings.dead == name) {
            return "in-use".to_owned();
        }
        self.queues[queue].alive = false;
        self.streams.retain(|stream| stream.queue != queue);
        format!("{} gone", self.queues[queue].messages.iter().filter(|message| message.exists()).count())
    }

    /// Ends the first `limit` of the leases and delays that are due.
    pub fn fire_timers(&mut self, limit: usize) -> String {
        self.ended_leases.clear();
        let mut expired = 0;
        // Revoked leases can take the count past `limit`.
        while expired < limit as u64 {
            let first = self.deadlines().first().copied();
            let Some((_, queue, index)) = first.filter(|&(deadline, ..)| deadline <= self.now) else { break };
            if let Some(index) = index {
                expired += self.fire_timer(queue, index);
            } else {
                self.queues[queue].end_delays(self.now);
                expired += 1;
            }
        }
        format!("{expired} expired")
    }

    pub fn depth(&self, queue: &str) -> String {
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let messages = &self.queues[queue].messages;
        let ready = self.queues[queue].ready().len();
        let leased = messages.iter().filter(|message| message.lease().is_some()).count();
        let bytes =
            messages.iter().filter(|message| message.exists()).map(|message| message.size).sum::<u64>();
        let mut text = format!("{ready} ready {leased} leased {bytes} bytes");
        let is_delayed = |&index: &usize| {
            matches!(messages[index].state, State::Delayed(_)) || self.queues[queue].is_held_back(index)
        };
        let delayed = (0..messages.len()).filter(is_delayed).count();
        let dead = messages.iter().filter(|message| matches!(message.state, State::Dead(_))).count();
        let existing = messages.iter().filter(|message| message.exists()).count();
        let blocked = existing - ready - leased - delayed - dead;
        for (count, name) in [(delayed, "delayed"), (dead, "dead"), (blocked, "blocked")] {
            if count > 0 {
                text += &format!(" {count} {name}");
            }
        }
        text
    }

    pub fn ready(&self, queue: &str) -> String {
        let Some(queue) = self.alive(queue) else { return "none".to_owned() };
        let describe = |message: &Message| match message.state {
            State::Untracked | State::Blocked => message.label.clone(),
            State::Requeued | State::Delayed(_) | State::Leased(_) | State::Dead(_) | State::Gone => {
                message.receipt()
            }
        };
        let messages = &self.queues[queue].messages;
        list(
            &self.queues[queue]
                .candidates()
                .into_iter()
                .map(|index| describe(&messages[index]))
                .collect::<Vec<_>>(),
        )
    }

    /// Deadlines of all leases and ends of all delays, earliest first, each with its queue and message. A
    /// queue's own delay has no message.
    pub fn deadlines(&self) -> BTreeSet<(u64, usize, Option<usize>)> {
        let mut deadlines = BTreeSet::new();
        for (id, queue) in self.queues.iter().enumerate().filter(|(_, queue)| queue.alive) {
            for (index, message) in queue.messages.iter().enumerate() {
                deadlines.extend(message.deadline().map(|deadline| (deadline, id, Some(index))));
            }
            deadlines
                .extend(queue.held_back.first().map(|&(_, at)| (at + queue.settings.delay_ms, id, None)));
        }
        deadlines
    }

    pub fn join(&mut self, queue: &str, name: &str, messages: usize, bytes: u64) {
        let queue = self.alive(queue).expect("only a queue that is there is joined");
        self.streams.push(Stream { queue, name: name.to_owned(), messages, bytes, unsent: Vec::new() });
    }

    /// Follows the `reply` of a `dispatch` line. The dispatcher may choose the consumers, so this checks
    /// only ordering, credit, suspects, expiry, and that no idle consumer is left waiting.
    pub fn dispatched(&mut self, queue: &str, reply: &str) {
        let index = self.alive(queue).expect("only a queue that is there has streams");
        let actions = if reply == "none" { "" } else { reply };
        // A key whose head expires stays busy for the rest of that pass.
        let mut expired_keys = Vec::new();
        for pair in actions.split_whitespace() {
            let (name, receipt) = pair.split_once(':').expect("stream:receipt");
            let label = receipt.split('#').next();
            let Queue { settings, messages, .. } = &self.queues[index];
            let first = messages
                .iter()
                .position(|message| Some(message.label.as_str()) == label)
                .expect("a known label");
            // Classes take turns, and a suspect may be overtaken. `grant` checks key order.
            let may_be_overtaken = |other: usize| {
                let class = self.queues[index].class(other);
                let own_class = self.queues[index].class(first);
                class == ReadyClass::Suspect
                    || (class != own_class && messages[other].priority == messages[first].priority)
            };
            let mut earlier = self.queues[index].candidates().into_iter().take_while(|&other| other != first);
            assert!(settings.by_key || earlier.all(may_be_overtaken), "{pair} is out of order");
            assert_eq!(
                self.queues[index].is_expired(first, self.now),
                name == "expired",
                "the expiry of {pair}"
            );
            if name == "expired" {
                expired_keys.push(messages[first].key.clone());
                self.queues[index].expire(first);
                continue;
            }
            if name == "blocked" {
                assert_eq!(self.queues[index].first_untracked(0), Some(first), "{pair} is out of order");
                assert!(
                    !self.queues[index].holds_group(first, "nobody", self.epoch)
                        || expired_keys.contains(&messages[first].key),
                    "the key of {pair} is free"
                );
                self.queues[index].messages[first].state = State::Blocked;
                continue;
            }
            let size = messages[first].size;
            assert!(self.may_hold(index, name, size), "{name} has no credit for {receipt}");
            let is_held_suspect = |other: &Message| {
                other.is_suspect() && other.lease().is_some_and(|lease| lease.owner == name)
            };
            assert!(
                !messages[first].is_suspect() || !messages.iter().any(is_held_suspect),
                "{name} holds two suspects"
            );
            let holders = self.queues[index].stream_owners();
            assert!(
                !settings.single || holders.is_empty() || holders.contains(&name),
                "{name} is not the active consumer"
            );
            let granted = self.grant(queue, &[first], name);
            assert_eq!(granted, receipt, "{name} got a message that it may not lease");
            if self.queues[index].settings.at_most_once {
                let stream = self.streams.iter_mut().find(|stream| stream.name == name).expect("it joined");
                stream.unsent.push((self.queues[index].messages[first].label.clone(), size));
            }
        }
        self.check_no_consumer_is_idle(index);
    }

    /// Checks that the dispatcher did not stop while an idle consumer could take the next message.
    fn check_no_consumer_is_idle(&self, index: usize) {
        let Queue { settings, messages, .. } = &self.queues[index];
        let Some(&next) = self.queues[index].candidates().first() else { return };
        let held = settings.fifo && messages.iter().any(|message| message.lease().is_some());
        // An at-most-once queue cannot block messages, so a key that has to wait stops the pass.
        let waits = settings.by_key && settings.at_most_once && !self.queues[index].is_head(next);
        if settings.paused || held || waits {
            return;
        }
        let mut here = self.streams.iter().filter(|stream| stream.queue == index);
        let is_idle = |stream: &Stream| self.held(stream).is_empty();
        if settings.single && !(here.clone().all(is_idle) && self.queues[index].stream_owners().is_empty()) {
            return;
        }
        let idle = here.find(|stream| is_idle(stream));
        assert!(idle.is_none(), "{idle:?} is idle but did not get {}", messages[next].label);
    }

    fn may_hold(&self, queue: usize, name: &str, size: u64) -> bool {
        let stream = self.streams.iter().find(|stream| stream.queue == queue && stream.name == name);
        let Some(stream) = stream else { return false };
        let held = self.held(stream);
        let bytes = held.iter().sum::<u64>() + size;
        held.is_empty() || (held.len() < stream.messages && bytes <= stream.bytes)
    }

    /// The sizes of the messages that count against a stream's credit.
    fn held(&self, stream: &Stream) -> Vec<u64> {
        let messages = self.queues[stream.queue].messages.iter();
        let leased =
            messages.filter(|message| message.lease().is_some_and(|lease| lease.owner == stream.name));
        leased.map(|message| message.size).chain(stream.unsent.iter().map(|&(_, size)| size)).collect()
    }

    /// The latest queue of that name, alive or not.
    pub fn last(&self, name: &str) -> Option<usize> {
        self.queues.iter().rposition(|queue| queue.name == name)
    }
}

/// Formats a list the way scripts do.
pub fn list(words: &[String]) -> String {
    if words.is_empty() { "none".to_owned() } else { words.join(" ") }
}
