//! The reference model: the behaviour of queues, written for clarity instead of speed.
//!
//! Every message stays in a list with its state, and every query scans that list. There are no indexes or
//! counters that could get out of step. Each operation returns the text that a script expects after `->`.

use std::collections::BTreeSet;

use super::publications::Topic;
use super::rules::RequeueCause;

/// The state of the model. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Model {
    pub now: u64,
    pub epoch: u32,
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
    /// Every deduplication id, with its message's index and publish time.
    pub ids: Vec<(String, usize, u64)>,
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
    pub dead: Option<String>,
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
    /// A consumer abandoned it.
    pub suspect: bool,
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
    pub granted_at: u64,
    pub deadline: u64,
    pub duration: u64,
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
    /// The dispatcher may have reserved it for an isolated message, and then gives it no other.
    pub may_be_reserved: bool,
}

/// A receipt within one queue.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRef {
    pub sequence: usize,
    pub attempt: usize,
    pub epoch: u32,
}

/// What a consumer does with a receipt.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    Ack,
    Nack(Retry),
    Extend(u64),
}

/// The retry choice of a nack.
#[derive(Clone, Copy, Debug)]
pub enum Retry {
    Backoff,
    After(u64),
    Never,
}

/// What a publish would store in one queue.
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
        let (attempts, skipped) = (Vec::new(), Vec::new());
        let (priority, key, scheduled, time_to_live, state) = (0, None, false, None, State::Untracked);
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
            suspect: false,
            skipped,
            source,
        }
    }

    /// The counted attempts of a suspect message, otherwise 0. Requeued messages are sorted by this.
    pub fn suspect_attempts(&self) -> usize {
        if self.suspect { self.attempts.len() - self.uncounted as usize } else { 0 }
    }

    pub fn is_ready(&self) -> bool {
        matches!(self.state, State::Untracked | State::Requeued)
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
    /// The ready messages in delivery order: by priority, with requeued ones before untracked ones.
    pub fn ready(&self) -> Vec<usize> {
        if self.settings.by_key {
            return self.ready_by_key();
        }
        let mut ready: Vec<_> =
            (0..self.messages.len()).filter(|&index| self.messages[index].is_ready()).collect();
        ready.sort_by_key(|&index| {
            let message = &self.messages[index];
            (
                std::cmp::Reverse(message.priority),
                message.state == State::Untracked,
                message.suspect_attempts(),
                index,
            )
        });
        ready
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
    fn high_water_mark(&self) -> usize {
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

    /// What a publish would store, or `None` if the queue would exceed a limit.
    pub fn plan_publish(&self, index: usize, new_messages: &[NewMessage]) -> Option<PlannedPublish> {
        let (now, queue) = (self.now, &self.queues[index]);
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
            let state = if waits { State::Delayed(now + delay) } else { State::Untracked };
            let message = Message::new(label.clone(), *size, now, None);
            let (key, time_to_live) = (key.clone(), *time_to_live);
            planned.new.push(Message { priority, key, state, scheduled: waits, time_to_live, ..message });
        }
        let existing = || queue.messages.iter().filter(|message| message.exists()).chain(&planned.new);
        let (count, bytes) = (existing().count() as u64, existing().map(|message| message.size).sum::<u64>());
        let over = |held: u64, max: u64| max > 0 && held > max;
        let Settings { messages_max, bytes_max, .. } = queue.settings;
        let full = !planned.new.is_empty() && (over(count, messages_max) || over(bytes, bytes_max));
        (!full).then_some(planned)
    }

    /// Stores the messages and returns `duplicate=original` for each duplicate.
    pub fn store(&mut self, index: usize, planned: PlannedPublish) -> Vec<String> {
        let queue = &mut self.queues[index];
        queue.ids = planned.ids;
        queue.messages.extend(planned.new);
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
        }
        format!("{} gone", ready.len())
    }

    /// Dispatches up to `count` messages to a consumer that starts without leases. Expired messages are
    /// removed if they are at the front, and otherwise end the delivery.
    pub fn lease(&mut self, queue: &str, count: usize, ms: Option<u64>, owner: &str, kind: Kind) -> String {
        let Some(index) = self.alive(queue) else { return self.grant(queue, &[], ms, owner, kind) };
        self.ended_leases.clear();
        if self.queues[index].settings.by_key {
            return self.lease_by_key(index, count, |model, candidate| {
                model.grant(queue, &[candidate], ms, owner, kind)
            });
        }
        let mut receipts = Vec::new();
        for next in self.queues[index].candidates() {
            let is_isolated = self.queues[index].needs_isolation(next);
            let is_expired = self.queues[index].is_expired(next, self.now);
            let must_be_first = is_isolated || is_expired;
            if receipts.len() == count
                || !self.queues[index].may_lease(next, owner, self.epoch)
                || (must_be_first && !receipts.is_empty())
            {
                break;
            }
            if is_expired {
                self.queues[index].expire(next);
                continue;
            }
            receipts.push(self.grant(queue, &[next], ms, owner, kind));
            if is_isolated {
                break;
            }
        }
        list(&receipts)
    }

    /// Leases each candidate that is requeued, blocked or the first untracked one, if ordering allows it.
    pub fn grant(
        &mut self,
        queue: &str,
        candidates: &[usize],
        ms: Option<u64>,
        owner: &str,
        kind: Kind,
    ) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let queue = &mut self.queues[queue];
        let mut granted = Vec::new();
        for &candidate in candidates {
            let first = queue.messages.get(candidate).and_then(|it| queue.first_untracked(it.priority));
            if !queue.may_lease(candidate, owner, self.epoch) {
                continue;
            }
            let Some(message) = queue.messages.get_mut(candidate) else { continue };
            if !matches!(message.state, State::Requeued | State::Blocked) && first != Some(candidate) {
                continue;
            }
            let duration = ms.unwrap_or(queue.settings.lease_ms);
            let (granted_at, deadline) = (self.now, self.now + duration);
            message.attempts.push(self.epoch);
            message.state = match queue.settings.at_most_once {
                true => State::Gone,
                false => {
                    State::Leased(Lease { owner: owner.to_owned(), kind, granted_at, deadline, duration })
                }
            };
            granted.push(message.receipt());
        }
        list(&granted)
    }

    pub fn apply_receipts(&mut self, queue: usize, lease_refs: &[LeaseRef], action: Action) -> String {
        self.ended_leases.clear();
        if !self.queues[queue].alive {
            return "no-queue".to_owned();
        }
        let mut order: Vec<_> = (0..lease_refs.len()).collect();
        if self.queues[queue].is_ordered() && matches!(action, Action::Nack(_)) {
            order.sort_by_key(|&position| std::cmp::Reverse(lease_refs[position].sequence));
        }
        let mut results = vec![""; lease_refs.len()];
        for position in order {
            results[position] = self.apply_receipt(queue, lease_refs[position], action);
        }
        if results.iter().all(|&result| result == "ok") { "ok".to_owned() } else { results.join(" ") }
    }

    /// The index of the receipt's message, or why the receipt is rejected.
    pub fn check_receipt(&self, queue: usize, lease_ref: LeaseRef) -> Result<usize, &'static str> {
        let index = lease_ref.sequence.checked_sub(1).ok_or("invalid")?;
        let is_below_mark = index < self.queues[queue].high_water_mark();
        let message = self.queues[queue].messages.get(index).ok_or("invalid")?;
        let latest = message.attempts.len();
        if lease_ref.attempt == 0
            || lease_ref.epoch > self.epoch
            || (message.state == State::Untracked && !is_below_mark)
        {
            return Err("invalid");
        }
        if matches!(message.state, State::Gone | State::Dead(_) | State::Untracked | State::Blocked) {
            return Err("gone");
        }
        if lease_ref.attempt > latest || lease_ref.epoch > message.attempts[latest - 1] {
            return Err("invalid");
        }
        if lease_ref.attempt < latest {
            return Err("superseded");
        }
        if lease_ref.epoch == message.attempts[latest - 1] { Ok(index) } else { Err("invalid") }
    }

    fn apply_receipt(&mut self, queue: usize, lease_ref: LeaseRef, action: Action) -> &'static str {
        let index = match self.check_receipt(queue, lease_ref) {
            Ok(index) => index,
            Err("gone") if matches!(action, Action::Ack) => return "ok",
            Err(failure) => return failure,
        };
        let now = self.now;
        let message = &mut self.queues[queue].messages[index];
        let holds = message.lease().is_some_and(|lease| lease.deadline > now);
        match (action, &mut message.state) {
            (Action::Ack, _) => self.end(queue, index, State::Gone),
            (Action::Nack(retry), _) if holds => _ = self.requeue(queue, index, RequeueCause::Nack(retry)),
            (Action::Extend(ms), State::Leased(lease)) if holds => lease.deadline = now + ms,
            (Action::Nack(_) | Action::Extend(_), _) => return "expired",
        }
        "ok"
    }

    /// Changes a message's state, and records the end of its lease if that is from this epoch.
    pub fn end(&mut self, queue: usize, index: usize, state: State) {
        let message = &mut self.queues[queue].messages[index];
        let granted = message.attempts.last().copied();
        if let State::Leased(lease) = std::mem::replace(&mut message.state, state)
            && granted == Some(self.epoch)
        {
            self.ended_leases.push((lease.owner, message.size));
        }
    }

    pub fn release(&mut self, queue: &str, owner: &str, counted: bool) -> String {
        self.ended_leases.clear();
        let Some(queue) = self.last(queue) else { return "0 released".to_owned() };
        self.streams.retain(|stream| stream.queue != queue || stream.name != owner);
        let epoch = self.epoch;
        let held = |message: &Message| {
            message.attempts.last() == Some(&epoch)
                && message.lease().is_some_and(|lease| lease.owner == owner)
        };
        self.release_where(queue, counted, held)
    }

    fn release_where(&mut self, queue: usize, counted: bool, held: impl Fn(&Message) -> bool) -> String {
        let mut started_groups = BTreeSet::new();
        let mut released = 0;
        for index in 0..self.queues[queue].messages.len() {
            if self.queues[queue].alive && held(&self.queues[queue].messages[index]) {
                let Queue { settings, messages, .. } = &self.queues[queue];
                let key = messages[index].key.clone().filter(|_| settings.by_key);
                let ordered = settings.fifo || key.is_some();
                let first = !ordered || started_groups.insert(key);
                let cause = if counted && first { RequeueCause::Release } else { RequeueCause::Server };
                released += self.requeue(queue, index, cause);
            }
        }
        format!("{released} released")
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
            expired += self.fire_timer(queue, index);
        }
        format!("{expired} expired")
    }

    /// Starts a new epoch, which releases the leases of all streams.
    pub fn restart(&mut self) -> String {
        self.ended_leases.clear();
        self.streams.clear();
        self.epoch += 1;
        let released = |text: String| text.trim_end_matches(" released").parse::<u64>().expect("a number");
        let stream = |message: &Message| message.lease().is_some_and(|lease| lease.kind == Kind::Stream);
        let all = (0..self.queues.len())
            .map(|queue| released(self.release_where(queue, false, stream)))
            .sum::<u64>();
        format!("{all} released")
    }

    pub fn depth(&self, queue: &str) -> String {
        let Some(queue) = self.alive(queue) else { return "no-queue".to_owned() };
        let messages = &self.queues[queue].messages;
        let ready = if self.queues[queue].settings.by_key {
            self.queues[queue].ready().len()
        } else {
            messages.iter().filter(|message| message.is_ready()).count()
        };
        let leased = messages.iter().filter(|message| message.lease().is_some()).count();
        let bytes =
            messages.iter().filter(|message| message.exists()).map(|message| message.size).sum::<u64>();
        let mut text = format!("{ready} ready {leased} leased {bytes} bytes");
        let delayed = messages.iter().filter(|message| matches!(message.state, State::Delayed(_))).count();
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

    /// Deadlines of all leases and ends of all delays, earliest first.
    pub fn deadlines(&self) -> BTreeSet<(u64, usize, usize)> {
        let mut deadlines = BTreeSet::new();
        for (id, queue) in self.queues.iter().enumerate().filter(|(_, queue)| queue.alive) {
            for (index, message) in queue.messages.iter().enumerate() {
                deadlines.extend(message.deadline().map(|deadline| (deadline, id, index)));
            }
        }
        deadlines
    }

    pub fn join(&mut self, queue: &str, name: &str, messages: usize, bytes: u64) {
        let queue = self.alive(queue).expect("only a queue that is there is joined");
        self.streams.push(Stream {
            queue,
            name: name.to_owned(),
            messages,
            bytes,
            unsent: Vec::new(),
            may_be_reserved: false,
        });
    }

    /// Follows the `reply` of a `dispatch` line. The dispatcher may choose the consumers, so this checks
    /// only ordering, credit, isolation, expiry, and that no idle consumer is left waiting.
    pub fn dispatched(&mut self, queue: &str, reply: &str) {
        let index = self.alive(queue).expect("only a queue that is there has streams");
        let actions = if reply == "none" { "" } else { reply };
        let queue_state = &self.queues[index];
        let has_isolated = queue_state.candidates().into_iter().any(|next| queue_state.needs_isolation(next));
        for stream in self.streams.iter_mut().filter(|stream| stream.queue == index) {
            stream.may_be_reserved |= has_isolated;
        }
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
            // Only a message that waits for an idle consumer may be overtaken. `grant` checks key order.
            let mut earlier = self.queues[index].candidates().into_iter().take_while(|&other| other != first);
            assert!(
                settings.by_key || earlier.all(|other| self.queues[index].needs_isolation(other)),
                "{pair} is out of order"
            );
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
                    !self.queues[index].holds_key(first, "nobody", self.epoch)
                        || expired_keys.contains(&messages[first].key),
                    "the key of {pair} is free"
                );
                self.queues[index].messages[first].state = State::Blocked;
                continue;
            }
            let size = messages[first].size;
            assert!(self.may_hold(index, name, size), "{name} has no credit for {receipt}");
            let is_idle =
                self.streams.iter().any(|stream| stream.name == name && self.held(stream).is_empty());
            assert!(is_idle || !self.queues[index].needs_isolation(first), "{pair} is not isolated");
            // In an ordered queue, the owner of the earlier messages gets the next, even if it is not active.
            let oldest =
                self.streams.iter().find(|stream| stream.queue == index).expect("a stream has joined");
            let continues = self.queues[index].is_ordered() && !is_idle;
            assert!(
                !settings.single || oldest.name == name || continues,
                "{name} is not the active consumer"
            );
            let granted = self.grant(queue, &[first], None, name, Kind::Stream);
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
        let turn = if settings.single { 1 } else { usize::MAX };
        let idle =
            here.by_ref().take(turn).find(|stream| !stream.may_be_reserved && self.held(stream).is_empty());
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
