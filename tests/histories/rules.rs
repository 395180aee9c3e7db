//! The model's rules for ordering, retries, expiry and dead letters.
//!
//! Messages are identified by their index in [`Queue::messages`].

use super::model::{Kind, Message, Model, Queue, Retry, Settings, State, list};

/// Why a lease ends without an ack.
#[derive(Clone, Copy, Debug)]
pub enum RequeueCause {
    Nack(Retry),
    Deadline,
    Release,
    Server,
}

/// How many blocked messages the dispatcher leases along with the head of their key.
const FOLLOWERS_MAX: usize = 64;

impl Queue {
    /// Whether the message is suspect and about to have its last attempt.
    pub fn needs_isolation(&self, index: usize) -> bool {
        let (message, max_attempts) = (&self.messages[index], self.settings.max_attempts);
        message.suspect && max_attempts > 0 && message.suspect_attempts() + 1 >= max_attempts
    }

    /// Removes an expired message, or marks it dead if the queue has a dead-letter queue.
    pub fn expire(&mut self, index: usize) {
        self.messages[index].state =
            if self.settings.dead.is_some() { State::Dead("time_to_live") } else { State::Gone };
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

    /// Whether `owner` may lease the message. In an ordered queue, it must hold all earlier ones.
    pub fn may_lease(&self, index: usize, owner: &str, epoch: u32) -> bool {
        let holds = |message: &Message| {
            let same =
                |it: &super::model::Lease| it.owner == owner && message.attempts.last() == Some(&epoch);
            matches!(message.state, State::Gone | State::Dead(_)) || message.lease().is_some_and(same)
        };
        !self.settings.paused
            && (!self.settings.fifo || self.messages.iter().take(index).all(holds))
            && (!self.settings.by_key || self.holds_key(index, owner, epoch))
    }
}

impl Model {
    /// Ends a lease, and returns how many leases ended, including revoked ones.
    pub fn requeue(&mut self, queue: usize, index: usize, cause: RequeueCause) -> u64 {
        let settings = self.queues[queue].settings.clone();
        let message = &mut self.queues[queue].messages[index];
        message.uncounted += u32::from(matches!(cause, RequeueCause::Server));
        let abandoned = matches!(cause, RequeueCause::Deadline | RequeueCause::Release);
        message.suspect |= abandoned && !settings.fifo && !settings.by_key;
        let counted = message.attempts.len() - message.uncounted as usize;
        let exhausted = settings.max_attempts > 0 && counted >= settings.max_attempts;
        let delayed = |ms: u64| if ms > 0 { State::Delayed(self.now + ms) } else { State::Requeued };
        let backoff = settings.backoff.map_or(State::Requeued, |(initial, growth, max)| {
            let grown = (1..counted).fold(initial, |delay, _| (delay * growth).min(max));
            delayed(grown.min(max))
        });
        let state = match cause {
            RequeueCause::Server => State::Requeued,
            RequeueCause::Nack(Retry::Never) => State::Dead("nack"),
            RequeueCause::Nack(_) | RequeueCause::Deadline | RequeueCause::Release if exhausted => {
                State::Dead("max_attempts")
            }
            RequeueCause::Nack(Retry::After(ms)) => delayed(ms),
            RequeueCause::Nack(Retry::Backoff) | RequeueCause::Deadline => backoff,
            RequeueCause::Release => State::Requeued,
        };
        let dead = matches!(state, State::Dead(_));
        let state = if dead && settings.dead.is_none() { State::Gone } else { state };
        self.end(queue, index, state);
        let mut ended = 1;
        for later in index + 1..self.queues[queue].messages.len() {
            let key = |index: usize| &self.queues[queue].messages[index].key;
            let same = settings.by_key && key(index).is_some() && key(index) == key(later);
            if (settings.fifo || same) && !dead && self.queues[queue].messages[later].lease().is_some() {
                self.end(queue, later, State::Requeued);
                let message = &mut self.queues[queue].messages[later];
                message.attempts.extend(message.attempts.last().copied());
                message.skipped.push(message.attempts.len());
                message.uncounted += 2;
                ended += 1;
            }
        }
        ended
    }

    /// Ends a message's lease or delay.
    pub fn fire_timer(&mut self, queue: usize, index: usize) -> u64 {
        let message = &self.queues[queue].messages[index];
        if let Some(lease) = message.lease() {
            let is_old = lease.kind == Kind::Stream && message.attempts.last() != Some(&self.epoch);
            return self.requeue(
                queue,
                index,
                if is_old { RequeueCause::Server } else { RequeueCause::Deadline },
            );
        }
        self.queues[queue].messages[index].state = State::Requeued;
        1
    }

    /// Expires the leading requeued and the leading untracked messages of each priority.
    pub fn expire(&mut self, queue: &str) -> String {
        self.ended_leases.clear();
        let Some(index) = self.alive(queue) else { return "no-queue".to_owned() };
        let mut expired = Vec::new();
        for (priority, state) in
            (0..10).rev().flat_map(|priority| [(priority, State::Requeued), (priority, State::Untracked)])
        {
            let by_key = self.queues[index].settings.by_key;
            let here = |it: &usize| {
                let message = &self.queues[index].messages[*it];
                let head = by_key && state == State::Requeued;
                let existing = if head { self.queues[index].is_head(*it) } else { message.state == state };
                message.priority == priority && existing
            };
            let over = |it: &usize| self.queues[index].is_expired(*it, self.now);
            let mut existing: Vec<_> = (0..self.queues[index].messages.len()).filter(here).collect();
            existing.sort_by_key(|&it| (self.queues[index].messages[it].suspect_attempts(), it));
            let gone: Vec<_> = existing.into_iter().take_while(over).collect();
            for it in gone {
                self.queues[index].expire(it);
                expired.push(self.queues[index].messages[it].label.clone());
            }
        }
        list(&expired)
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
        self.queues[index].settings = settings;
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
        let (label, size, priority) = (format!("{}'", message.label), message.size, message.priority);
        let key = message.key.clone();
        let priority = if self.queues[to].is_ordered() { 0 } else { priority };
        let arrived = Message { priority, key, ..Message::new(label.clone(), size, self.now, Some(source)) };
        self.queues[to].messages.push(arrived);
        label
    }
}

impl Queue {
    pub fn is_ordered(&self) -> bool {
        self.settings.fifo || self.settings.by_key
    }

    /// The live messages before `index` with the same key.
    fn before(&self, index: usize) -> impl Iterator<Item = &Message> {
        let key = self.messages[index].key.clone();
        let alive = |message: &&Message| !matches!(message.state, State::Gone | State::Dead(_));
        let of_key = move |message: &&Message| key.is_some() && message.key == key;
        self.messages[..index].iter().filter(alive).filter(of_key)
    }

    /// Whether the message is requeued or blocked, and the first of its key.
    pub(super) fn is_head(&self, index: usize) -> bool {
        let waits = matches!(self.messages[index].state, State::Requeued | State::Blocked);
        waits && self.before(index).next().is_none()
    }

    /// The heads, followed by the untracked messages.
    pub(super) fn ready_by_key(&self) -> Vec<usize> {
        let untracked = |&index: &usize| self.messages[index].state == State::Untracked;
        let all = 0..self.messages.len();
        all.clone().filter(|&index| self.is_head(index)).chain(all.filter(untracked)).collect()
    }

    /// Whether `owner` holds all earlier messages with the same key.
    pub(super) fn holds_key(&self, index: usize, owner: &str, epoch: u32) -> bool {
        let holds = |message: &Message| {
            message.attempts.last() == Some(&epoch)
                && message.lease().is_some_and(|lease| lease.owner == owner)
        };
        index >= self.messages.len() || self.before(index).all(holds)
    }

    /// The blocked messages of `head`'s key, or none if the key has other tracked messages.
    fn followers(&self, head: usize) -> Vec<usize> {
        let key = &self.messages[head].key;
        let others = (0..self.messages.len()).filter(|&index| {
            let message = &self.messages[index];
            let alive = !matches!(message.state, State::Gone | State::Dead(_) | State::Untracked);
            index != head && key.is_some() && message.key == *key && alive
        });
        let others: Vec<_> = others.collect();
        let blocked = |&index: &usize| self.messages[index].state == State::Blocked;
        if others.iter().all(blocked) { others } else { Vec::new() }
    }
}

impl Model {
    /// Like [`Self::lease`] for a `BY_KEY` queue. Repeats the pass if it only expired or blocked messages.
    pub(super) fn lease_by_key(
        &mut self,
        queue: usize,
        count: usize,
        mut grant: impl FnMut(&mut Self, usize) -> String,
    ) -> String {
        let mut receipts = Vec::new();
        while !self.queues[queue].settings.paused
            && self.pass_by_key(queue, count, &mut grant, &mut receipts)
            && receipts.is_empty()
        {}
        assert!(!receipts.iter().any(|receipt| receipt == "none"), "a head could not be leased");
        list(&receipts)
    }

    /// Leases the heads with their followers, then leases or blocks the untracked messages. Returns whether
    /// it met an expired message that may be holding up others.
    fn pass_by_key(
        &mut self,
        queue: usize,
        count: usize,
        grant: &mut impl FnMut(&mut Self, usize) -> String,
        receipts: &mut Vec<String>,
    ) -> bool {
        let now = self.now;
        // The keys whose head expired. They wait for the next pass.
        let mut deferred = Vec::new();
        // Whether the last lease went to the consumer because it already held the key.
        let mut continued_key = false;
        let heads: Vec<_> = (0..self.queues[queue].messages.len())
            .filter(|&index| self.queues[queue].is_head(index))
            .collect();
        for head in heads {
            let is_expired = self.queues[queue].is_expired(head, now);
            if receipts.len() == count || (is_expired && !receipts.is_empty()) {
                return false;
            }
            if is_expired {
                self.queues[queue].expire(head);
                deferred.push(self.queues[queue].messages[head].key.clone());
                continue;
            }
            let followers = self.queues[queue].followers(head).into_iter().take(FOLLOWERS_MAX);
            let followers = followers.take_while(|&index| !self.queues[queue].is_expired(index, now));
            let run: Vec<_> = std::iter::once(head).chain(followers).take(count - receipts.len()).collect();
            continued_key = run.len() > 1;
            receipts.extend(run.into_iter().map(|index| grant(self, index)));
        }
        let mut has_blocked = false;
        while let Some(next) = self.queues[queue].first_untracked(0) {
            // If a lease that continues a key uses up the credit, the dispatcher only notices at the next
            // message with a free key. It blocks the messages before that one.
            let has_credit = receipts.len() < count;
            if !has_credit && (!continued_key || self.queues[queue].settings.single) {
                break;
            }
            if self.queues[queue].is_expired(next, now) {
                if has_blocked || !receipts.is_empty() {
                    return true;
                }
                self.queues[queue].expire(next);
                continue;
            }
            let key = &self.queues[queue].messages[next].key;
            let is_deferred = key.is_some() && deferred.contains(key);
            let is_busy = self.queues[queue].before(next).next().is_some();
            if !has_credit && !is_busy && !is_deferred {
                break;
            }
            let receipt = if is_deferred || !has_credit { "none".to_owned() } else { grant(self, next) };
            if receipt != "none" {
                receipts.push(receipt);
                continued_key = is_busy;
            } else if self.queues[queue].settings.at_most_once {
                break;
            } else {
                self.queues[queue].messages[next].state = State::Blocked;
                has_blocked = true;
            }
        }
        !deferred.is_empty()
    }
}
