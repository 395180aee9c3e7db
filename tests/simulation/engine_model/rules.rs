//! The model's rules for ordering, expiry and dead letters.
//!
//! Messages are identified by their index in [`Queue::messages`].

use bbq_engine::ReadyClass;

use super::model::{Kind, Lease, Message, Model, Queue, Settings, State, list};

/// How many blocked messages the dispatcher leases along with the head of their key.
const FOLLOWERS_MAX: usize = 64;

impl Queue {
    /// Removes an expired message, or marks it dead if the queue asks for that.
    pub fn expire(&mut self, index: usize) {
        let message = &mut self.messages[index];
        message.has_died = self.settings.dead_expired;
        message.state = if message.has_died { State::Dead("time_to_live") } else { State::Gone };
        if !message.has_died {
            self.forget_id(index);
        }
    }

    /// The ready messages in delivery order, up to the first delayed message of a FIFO queue.
    pub fn candidates(&self) -> Vec<usize> {
        let delayed = self.messages.iter().position(|message| matches!(message.state, State::Delayed(_)));
        let end = if self.settings.fifo { delayed.unwrap_or(usize::MAX) } else { usize::MAX };
        self.ready().into_iter().filter(|&index| index < end).collect()
    }

    /// Whether the message's time to live has passed.
    pub fn is_expired(&self, index: usize, now: u64) -> bool {
        let Message { published_at, time_to_live, .. } = self.messages[index];
        let all = Some(self.settings.time_to_live_ms).filter(|&ms| ms > 0);
        time_to_live.into_iter().chain(all).any(|ms| published_at + ms <= now)
    }

    /// Whether `owner` may lease the message.
    pub fn may_lease(&self, index: usize, owner: &str, epoch: u32) -> bool {
        !self.settings.paused && self.holds_group(index, owner, epoch)
    }

    /// Whether the processing timeout would run while the message waits for an earlier one of its group.
    pub fn would_wait_on_the_clock(&self, index: usize) -> bool {
        self.settings.timeout_ms > 0 && self.group(index).any(|other| self.messages[other].lease().is_some())
    }

    /// Leases a message that is requeued, blocked or the first untracked one, if ordering allows it. Returns
    /// the receipt.
    pub fn start_attempt(&mut self, index: usize, lease: &Lease) -> Option<String> {
        let message = self.messages.get(index)?;
        let is_available = matches!(message.state, State::Requeued | State::Blocked)
            || (self.first_untracked(message.priority) == Some(index) && !self.is_held_back(index));
        if !is_available || !self.may_lease(index, &lease.owner, lease.epoch) {
            return None;
        }
        let message = &mut self.messages[index];
        self.retry_had_last_turn |= message.ready_at.take().is_some() && !message.attempts.is_empty();
        message.lapsed = None;
        message.attempts.push(lease.epoch);
        message.state = if self.settings.at_most_once { State::Gone } else { State::Leased(lease.clone()) };
        Some(message.receipt())
    }

    /// The streams that hold leases.
    pub fn stream_owners(&self) -> Vec<&str> {
        let leases = self.messages.iter().filter_map(Message::lease);
        leases.filter(|lease| lease.kind == Kind::Stream).map(|lease| lease.owner.as_str()).collect()
    }
}

impl Model {
    /// Expires the leading requeued and the leading untracked messages of each priority.
    pub fn expire(&mut self, queue: &str) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let queue = &self.queues[index];
        let mut expired = Vec::new();
        let mut ready = queue.ready();
        ready.extend((0..queue.messages.len()).filter(|&it| queue.is_held_back(it)));
        for (priority, is_new) in (0..10).rev().flat_map(|priority| [(priority, false), (priority, true)]) {
            let here = |&it: &usize| {
                queue.messages[it].priority == priority && (queue.class(it) == ReadyClass::New) == is_new
            };
            expired
                .extend(ready.iter().copied().filter(here).take_while(|&it| queue.is_expired(it, self.now)));
        }
        let queue = &mut self.queues[index];
        expired.iter().for_each(|&it| queue.expire(it));
        list(&expired.into_iter().map(|it| queue.messages[it].label.clone()).collect::<Vec<_>>())
    }

    /// Whether the chain of dead-letter queues from `name` would lead back to it.
    pub fn is_cycle(&self, name: &str, settings: &Settings) -> bool {
        let mut next = settings.dead.clone();
        while let Some(dead) = next {
            if dead == name {
                return true;
            }
            next = self.alive(&dead).and_then(|index| self.queues[index].settings.dead.clone());
        }
        false
    }

    pub fn update(&mut self, queue: &str, settings: Settings) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let Queue { settings: old, messages, .. } = &self.queues[index];
        let changes_guarantee = (old.fifo, old.by_key, old.at_most_once)
            != (settings.fifo, settings.by_key, settings.at_most_once);
        if changes_guarantee && messages.iter().any(Message::exists) {
            return "not-empty".to_owned();
        }
        if self.is_cycle(queue, &settings) {
            return "cycle".to_owned();
        }
        let queue = &mut self.queues[index];
        queue.settings = settings;
        queue.end_delays(self.now);
        // An update also forgets the publishes of which no message is left.
        let ends = queue.held_back.iter().skip(1).map(|&(first, _)| first).chain([queue.messages.len()]);
        let is_left =
            |&(&(first, _), end): &(&(usize, u64), usize)| (first..end).any(|it| queue.is_held_back(it));
        let left = queue.held_back.iter().zip(ends).filter(is_left).map(|(&run, _)| run).collect();
        queue.held_back = left;
        "ok".to_owned()
    }

    /// Moves the dead messages to the dead-letter queue.
    pub fn dead_letter(&mut self, queue: &str) -> String {
        let index = self.alive(queue);
        let target = index.and_then(|index| self.alive(self.queues[index].settings.dead.as_ref()?));
        let (Some(index), Some(target)) = (index, target) else { return "no-target".to_owned() };
        self.ended_leases.clear();
        let is_dead = |&it: &usize| matches!(self.queues[index].messages[it].state, State::Dead(_));
        let mut dead: Vec<_> = (0..self.queues[index].messages.len()).filter(is_dead).collect();
        dead.sort_by_key(|&it| (std::cmp::Reverse(self.queues[index].messages[it].priority), it));
        list(&dead.into_iter().map(|it| self.move_message(index, it, target)).collect::<Vec<_>>())
    }

    /// Moves the first `count` dead letters back to their source, optionally only those from `of`.
    pub fn redrive(&mut self, queue: &str, count: usize, of: Option<&str>) -> String {
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        self.ended_leases.clear();
        let mut moved = Vec::new();
        for it in self.queues[index].ready() {
            if moved.len() == count {
                break;
            }
            let source = self.queues[index].messages[it].source.clone();
            let source = source.filter(|source| of.is_none_or(|of| source == of));
            let target = source.and_then(|source| self.alive(&source)).filter(|&target| target != index);
            match target {
                Some(target) => moved.push(self.move_message(index, it, target)),
                None if self.queues[index].messages[it].state == State::Blocked => {}
                None => self.queues[index].messages[it].state = State::Requeued,
            }
        }
        list(&moved)
    }

    /// Moves the selected dead letters back to their source.
    pub fn redrive_selected(&mut self, queue: &str, selected: &[usize]) -> String {
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        self.ended_leases.clear();
        let ready = self.queues[index].ready();
        let mut moved = Vec::new();
        for &it in selected.iter().filter(|it| ready.contains(it)) {
            let source = self.queues[index].messages[it].source.clone();
            let target = source.and_then(|source| self.alive(&source)).filter(|&target| target != index);
            moved.extend(target.map(|target| self.move_message(index, it, target)));
        }
        list(&moved)
    }

    fn move_message(&mut self, from: usize, index: usize, to: usize) -> String {
        let source = self.queues[from].name.clone();
        let message = &mut self.queues[from].messages[index];
        message.state = State::Gone;
        let label = format!("{}'", message.label);
        let size = message.size;
        let priority = message.priority;
        let key = message.key.clone();
        let priority = if self.queues[to].is_ordered() { 0 } else { priority };
        let arrived = Message { priority, key, ..Message::new(label.clone(), size, self.now, Some(source)) };
        self.queues[to].append(vec![arrived]);
        label
    }
}

impl Queue {
    pub fn is_ordered(&self) -> bool {
        self.settings.fifo || self.settings.by_key
    }

    pub fn is_same_group(&self, one: usize, other: usize) -> bool {
        let key = |index: usize| &self.messages[index].key;
        self.settings.fifo || (self.settings.by_key && key(one).is_some() && key(one) == key(other))
    }

    /// The other live messages of the same ordering group.
    pub fn group(&self, index: usize) -> impl Iterator<Item = usize> {
        let end = if self.is_ordered() { self.messages.len() } else { 0 };
        (0..end).filter(move |&other| {
            let is_live = !matches!(self.messages[other].state, State::Gone | State::Dead(_));
            other != index && is_live && self.is_same_group(index, other)
        })
    }

    /// Whether the message is requeued or blocked, and waits for no other message of its key.
    pub(super) fn is_head(&self, index: usize) -> bool {
        matches!(self.messages[index].state, State::Requeued | State::Blocked)
            && self.group(index).all(|other| other > index && self.messages[other].lease().is_none())
    }

    /// Whether `owner` holds all earlier messages of the ordering group, none of which is a suspect, and
    /// nobody holds a later one.
    pub(super) fn holds_group(&self, index: usize, owner: &str, epoch: u32) -> bool {
        self.group(index).all(|other| {
            let message = &self.messages[other];
            match message.lease() {
                Some(lease) => other < index && lease.is_of(owner, epoch) && !message.is_suspect(),
                None => other > index,
            }
        })
    }

    /// The blocked and requeued messages that follow `head` in its key, up to a suspect. A stream gets none if
    /// the key has other tracked messages.
    fn followers(&self, head: usize, kind: Kind) -> Vec<usize> {
        let state = |index: usize| &self.messages[index].state;
        let can_follow = |&index: &usize| {
            matches!(state(index), State::Blocked | State::Requeued) && !self.messages[index].is_suspect()
        };
        let others: Vec<_> = self.group(head).filter(|&index| *state(index) != State::Untracked).collect();
        if kind == Kind::Stream && others.iter().any(|&index| *state(index) != State::Blocked) {
            return Vec::new();
        }
        others.into_iter().take_while(can_follow).collect()
    }

    /// Like [`Model::lease`] for a `BY_KEY` queue. Repeats the pass if it only expired or blocked messages.
    pub(super) fn lease_by_key(&mut self, count: usize, lease: &Lease) -> Vec<String> {
        loop {
            let mut pass = KeyedPass { credit: count, ..KeyedPass::default() };
            if !self.settings.paused {
                pass.run(self, lease);
            }
            if !pass.needs_another_pass || !pass.receipts.is_empty() {
                return pass.receipts;
            }
        }
    }
}

/// One pass of the dispatcher over a `BY_KEY` queue, for one consumer.
#[derive(Default)]
struct KeyedPass {
    credit: usize,
    /// Whether the dispatcher has noticed that the credit is used up. It does not if the last lease was a
    /// suspect or continued a key, and then goes on blocking messages until it meets a free key.
    is_done: bool,
    has_suspect: bool,
    /// Whether the pass has leased or blocked a message. An expired message then ends it.
    has_candidates: bool,
    /// The keys whose head expired. They wait for the next pass.
    deferred: Vec<String>,
    needs_another_pass: bool,
    receipts: Vec<String>,
}

impl KeyedPass {
    fn run(&mut self, queue: &mut Queue, lease: &Lease) {
        // The dispatcher plans the whole pass before any of it is applied.
        let followers =
            |index: usize| if queue.is_head(index) { queue.followers(index, lease.kind) } else { Vec::new() };
        let ready = queue.ready().into_iter().map(|index| (index, queue.class(index), followers(index)));
        for (index, class, followers) in ready.collect::<Vec<_>>() {
            if self.is_done || (self.credit == 0 && queue.settings.single) {
                return;
            }
            if class == ReadyClass::Suspect && (self.has_suspect || self.credit == 0) {
                continue;
            }
            let key = queue.messages[index].key.clone();
            if queue.is_expired(index, lease.granted_at) {
                self.needs_another_pass |= self.has_candidates || class != ReadyClass::New;
                if self.has_candidates {
                    return;
                }
                self.deferred.extend(key.filter(|_| class != ReadyClass::New));
                queue.expire(index);
                continue;
            }
            let is_deferred = key.is_some_and(|key| self.deferred.contains(&key));
            let is_free = !is_deferred && queue.group(index).all(|other| other > index);
            if is_free || class != ReadyClass::New {
                if self.credit == 0 {
                    return;
                }
                assert!(self.lease(queue, index, lease), "a head could not be leased");
                self.has_suspect |= class == ReadyClass::Suspect;
                self.is_done = self.credit == 0 && class != ReadyClass::Suspect;
                for follower in followers.into_iter().take(FOLLOWERS_MAX) {
                    if queue.is_expired(follower, lease.granted_at) || !self.lease(queue, follower, lease) {
                        break;
                    }
                }
            } else if is_deferred || !self.lease(queue, index, lease) {
                if queue.settings.at_most_once {
                    return;
                }
                self.add_candidate(queue);
                queue.messages[index].state = State::Blocked;
            }
        }
    }

    /// Leases a message if the consumer has credit and may take it.
    fn lease(&mut self, queue: &mut Queue, index: usize, lease: &Lease) -> bool {
        if self.credit == 0
            || queue.would_wait_on_the_clock(index)
            || !queue.may_lease(index, &lease.owner, lease.epoch)
        {
            return false;
        }
        self.add_candidate(queue);
        self.receipts.push(queue.start_attempt(index, lease).expect("the message is available"));
        self.credit -= 1;
        true
    }

    fn add_candidate(&mut self, queue: &mut Queue) {
        queue.retry_had_last_turn &= self.has_candidates;
        self.has_candidates = true;
    }
}
