//! The model's rules for how leases end and come back: receipts, timers, ended streams and sessions.
//!
//! An owner's name is `stream` or `stream%session`. If a stream's lease is restored in a later epoch, the
//! name gets the suffix `@epoch`, because it is not the stream that has this name now.

use std::collections::BTreeSet;

use bbq_types::{Duration, OnExpiry};

use super::compare::retry_backoff;
use super::model::{Action, Kind, Lapsed, Lease, LeaseRef, Model, Queue, Retry, State};

/// The lease duration of the `resume` line.
const RESUME_MS: u64 = 30_000;

/// Why a lease ends without an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Nack(Retry),
    /// The lease expired or ran into the processing timeout.
    Deadline,
    /// The consumer ended a stream without a session.
    StreamEnded,
    Crash,
    CrashAlone,
    /// The server ended the stream.
    Server,
    /// The consumer cannot have started on the message, or gave it back.
    Returned,
}

impl Lease {
    /// The name of the consumer.
    pub fn consumer(&self) -> &str {
        self.owner.split('@').next().expect("a name")
    }

    fn session(&self) -> Option<&str> {
        Some(self.consumer().split_once('%')?.1)
    }

    pub fn is_of(&self, owner: &str, epoch: u32) -> bool {
        self.owner == owner && self.epoch == epoch
    }

    fn is_of_old_stream(&self, epoch: u32) -> bool {
        self.kind == Kind::Stream && self.epoch < epoch
    }
}

impl Queue {
    /// When a lease that began at `granted_at` ends if it is to last until `wanted`.
    pub fn deadline(&self, granted_at: u64, wanted: u64) -> u64 {
        match self.settings.timeout_ms {
            0 => wanted,
            timeout => wanted.min(granted_at + timeout),
        }
    }

    /// The message's running or lapsed lease.
    fn latest_lease(&self, index: usize) -> Option<&Lease> {
        let message = &self.messages[index];
        message.lease().or(message.lapsed.as_ref().map(|lapsed| &lapsed.lease))
    }

    fn check_processing_time(&self, index: usize, now: u64) -> Result<(), &'static str> {
        let is_over = |lease: &Lease| self.deadline(lease.granted_at, u64::MAX) <= now;
        if self.latest_lease(index).is_some_and(is_over) { Err("timed-out") } else { Ok(()) }
    }

    /// The messages whose lease `is_wanted`, each with whether it is the first of these in its ordering
    /// group.
    fn leased_where(&self, is_wanted: impl Fn(&Lease) -> bool) -> Vec<(usize, bool)> {
        let is_held = |&index: &usize| self.alive && self.messages[index].lease().is_some_and(&is_wanted);
        let held: Vec<_> = (0..self.messages.len()).filter(is_held).collect();
        let is_first = |index| !held.iter().any(|&other| other < index && self.is_same_group(other, index));
        held.iter().map(|&index| (index, is_first(index))).collect()
    }

    /// Gives a message whose lease has lapsed this `lease`, and refunds the lapse.
    fn restore(&mut self, index: usize, lease: Lease) -> Result<(), &'static str> {
        let is_rival = |other: &Lease| match other.session() {
            _ if other.kind == Kind::Receive => false,
            Some(session) => lease.session() != Some(session),
            None => !other.is_of(&lease.owner, lease.epoch),
        };
        let was_replaced = self.settings.single && !self.leased_where(is_rival).is_empty();
        let keeps_order = match lease.kind {
            Kind::Stream => self.holds_group(index, &lease.owner, lease.epoch),
            Kind::Receive => self
                .group(index)
                .filter_map(|other| self.messages[other].lease())
                .all(|other| other.is_of(&lease.owner, lease.epoch)),
        };
        if was_replaced || !keeps_order {
            return Err("expired");
        }
        let message = &mut self.messages[index];
        let Lapsed { was_counted, crashes_before, .. } = message.lapsed.take().expect("the lease has lapsed");
        message.uncounted -= u32::from(!was_counted);
        (message.crashes, message.ready_at, message.state) = (crashes_before, None, State::Leased(lease));
        Ok(())
    }

    fn lease_mut(&mut self, index: usize) -> &mut Lease {
        let State::Leased(lease) = &mut self.messages[index].state else { panic!("it is not leased") };
        lease
    }
}

impl Model {
    pub fn apply_receipts(&mut self, queue: usize, lease_refs: &[LeaseRef], action: Action) -> String {
        self.ended_leases.clear();
        if !self.queues[queue].alive {
            return "no-queue".to_owned();
        }
        let mut order: Vec<_> = (0..lease_refs.len()).collect();
        if self.queues[queue].is_ordered() && matches!(action, Action::Nack(_)) {
            order.sort_by_key(|&position| std::cmp::Reverse(lease_refs[position].sequence));
        }
        let mut results = vec![Ok(()); lease_refs.len()];
        for position in order {
            results[position] = self.apply_receipt(queue, lease_refs[position], action);
        }
        describe(&results)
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
        if matches!(message.state, State::Dead(_)) || (message.has_died && latest > 0) {
            return Err("dead-lettered");
        }
        if matches!(message.state, State::Gone | State::Untracked | State::Blocked) {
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

    fn apply_receipt(
        &mut self,
        queue: usize,
        lease_ref: LeaseRef,
        action: Action,
    ) -> Result<(), &'static str> {
        let index = match self.check_receipt(queue, lease_ref) {
            Err("gone") if action == Action::Ack => return Ok(()),
            checked => checked?,
        };
        let now = self.now;
        let epoch = self.epoch;
        let state = &mut self.queues[queue];
        if !matches!(action, Action::Ack | Action::Nack(Retry::Unstarted)) {
            state.check_processing_time(index, now)?;
        }
        if action != Action::Ack && state.messages[index].lease().is_none() {
            let mut lease = state.latest_lease(index).ok_or("expired")?.clone();
            if lease.is_of_old_stream(epoch) {
                if !lease.owner.contains('@') {
                    lease.owner = format!("{}@{}", lease.owner, lease.epoch);
                }
                (lease.epoch, lease.on_expiry) = (epoch, OnExpiry::Requeue);
            }
            state.restore(index, lease)?;
        }
        match action {
            Action::Ack => self.end(queue, index, State::Gone),
            Action::Nack(retry) => _ = self.requeue(queue, index, Cause::Nack(retry)),
            Action::Extend(ms) => {
                let granted_at = state.lease_mut(index).granted_at;
                let deadline = state.deadline(granted_at, now + ms);
                state.lease_mut(index).deadline = deadline;
            }
        }
        Ok(())
    }

    /// Changes a message's state, and records the end of its lease if that is from this epoch.
    pub fn end(&mut self, queue: usize, index: usize, state: State) {
        let message = &mut self.queues[queue].messages[index];
        if let State::Leased(lease) = std::mem::replace(&mut message.state, state)
            && lease.epoch == self.epoch
        {
            let owner = if lease.owner.contains('@') { "nobody".to_owned() } else { lease.owner };
            self.ended_leases.push((owner, message.size));
        }
    }

    /// Ends a message's lease, if it has one, and returns how many leases ended, including revoked ones.
    fn requeue(&mut self, queue: usize, index: usize, cause: Cause) -> u64 {
        let now = self.now;
        let settings = self.queues[queue].settings.clone();
        let message = &mut self.queues[queue].messages[index];
        let Some(lease) = message.lease().cloned() else { return 0 };
        let was_counted = match cause {
            Cause::Nack(Retry::Unstarted | Retry::Snooze(_)) | Cause::Server | Cause::Returned => false,
            Cause::Crash => message.is_suspect(),
            Cause::Nack(_) | Cause::Deadline | Cause::StreamEnded | Cause::CrashAlone => true,
        };
        message.uncounted += u32::from(!was_counted);
        let counted = message.attempts.len() - message.uncounted as usize;
        // The jitter has its own tests.
        let seed = (index as u64 + 1) ^ ((queue as u64) << 40);
        let delay = |terms| retry_backoff(terms).delay(u32::try_from(counted).expect("a few"), seed);
        let Duration(backoff) = settings.backoff.map(delay).unwrap_or_default();
        message.ready_at = match cause {
            Cause::Nack(Retry::After(ms) | Retry::Snooze(ms)) => Some(now + ms),
            Cause::Nack(Retry::Backoff) | Cause::Deadline => Some(now + backoff),
            Cause::Crash | Cause::CrashAlone => message.is_suspect().then_some(now + backoff),
            Cause::Nack(_) | Cause::StreamEnded | Cause::Server | Cause::Returned => None,
        };
        let may_come_back = matches!(cause, Cause::Deadline | Cause::Crash | Cause::CrashAlone)
            || (cause == Cause::Server && lease.session().is_some());
        let revokes = lease.kind == Kind::Stream;
        message.lapsed =
            may_come_back.then_some(Lapsed { lease, was_counted, crashes_before: message.crashes });
        if matches!(cause, Cause::Crash | Cause::CrashAlone) {
            message.crashes += 1;
        } else if matches!(cause, Cause::Nack(retry) if retry != Retry::Unstarted) {
            message.crashes = 0;
        }

        let is_exhausted = was_counted && settings.max_attempts > 0 && counted >= settings.max_attempts;
        if cause == Cause::Nack(Retry::Never) || is_exhausted {
            message.has_died = true;
            let reason = if cause == Cause::Nack(Retry::Never) { "nack" } else { "max_attempts" };
            self.end(queue, index, if settings.dead.is_some() { State::Dead(reason) } else { State::Gone });
            if settings.dead.is_none() {
                self.queues[queue].forget_id(index);
            }
            if cause != Cause::Deadline {
                return 1;
            }
        } else {
            let state = message.ready_at.filter(|&at| at > now).map_or(State::Requeued, State::Delayed);
            self.end(queue, index, state);
        }
        let state = &self.queues[queue];
        let is_revoked = |&other: &usize| revokes && other > index && state.messages[other].lease().is_some();
        let revoked: Vec<_> = state.group(index).filter(is_revoked).collect();
        for &later in &revoked {
            self.end(queue, later, State::Requeued);
            let message = &mut self.queues[queue].messages[later];
            message.attempts.extend(message.attempts.last().copied());
            message.skipped.push(message.attempts.len());
            message.uncounted += 2;
        }
        1 + revoked.len() as u64
    }

    /// Ends a message's lease or delay, and returns how many messages were affected.
    pub fn fire_timer(&mut self, queue: usize, index: usize) -> u64 {
        let Some(lease) = self.queues[queue].messages[index].lease() else {
            let message = &mut self.queues[queue].messages[index];
            if let (State::Delayed(until), []) = (&message.state, &message.attempts[..]) {
                message.ready_at = Some(self.now.min(*until));
            }
            message.state = State::Requeued;
            return 1;
        };
        let is_old = lease.is_of_old_stream(self.epoch);
        if is_old && lease.session().is_some() && self.now < self.sessions_until {
            self.queues[queue].lease_mut(index).deadline = self.sessions_until;
            return 1;
        }
        let cause = match lease.on_expiry {
            _ if is_old => Cause::Server,
            OnExpiry::Count => Cause::Deadline,
            OnExpiry::Requeue => Cause::Server,
            OnExpiry::Crash => Cause::Crash,
            OnExpiry::CrashAlone => Cause::CrashAlone,
        };
        self.requeue(queue, index, cause)
    }

    /// Ends a stream without a session, or a Receive call. `by_consumer` says who ended it.
    pub fn release(&mut self, queue: &str, owner: &str, by_consumer: bool) -> String {
        self.ended_leases.clear();
        let queue = self.last(queue).expect("it was made");
        self.streams.retain(|stream| stream.queue != queue || stream.name != owner);
        let mut released = 0;
        for (index, is_first) in self.queues[queue].leased_where(|lease| lease.is_of(owner, self.epoch)) {
            let cause = match (by_consumer, is_first) {
                (true, true) => Cause::StreamEnded,
                (true, false) => Cause::Returned,
                (false, _) => Cause::Server,
            };
            released += self.requeue(queue, index, cause);
        }
        format!("{released} released")
    }

    /// Ends a stream that has a session.
    pub fn detach(&mut self, queue: &str, owner: &str, wait_ms: u64, by_consumer: bool) -> String {
        self.ended_leases.clear();
        let queue = self.last(queue).expect("it was made");
        let held = self.queues[queue].leased_where(|lease| lease.is_of(owner, self.epoch));
        let started = held.iter().filter(|&&(_, is_first)| is_first).count();
        let mut detached = 0;
        for (index, is_first) in held {
            let lease = self.queues[queue].lease_mut(index);
            if lease.on_expiry == OnExpiry::Count {
                lease.deadline = lease.deadline.min(self.now + wait_ms);
                lease.on_expiry = match (by_consumer && is_first, started) {
                    (true, 1) => OnExpiry::CrashAlone,
                    (true, _) => OnExpiry::Crash,
                    (false, _) => OnExpiry::Requeue,
                };
                detached += 1;
            }
        }
        format!("{detached} detached")
    }

    /// Gives the listed leases of a session to the stream `owner`, and requeues the session's other messages.
    pub fn resume(&mut self, queue: usize, owner: &str, lease_refs: &[LeaseRef]) -> String {
        self.ended_leases.clear();
        if !self.queues[queue].alive {
            return "no-queue".to_owned();
        }
        let session = owner.split_once('%').map(|(_, session)| session);
        let listed: Vec<_> = lease_refs.iter().filter_map(|&it| self.check_receipt(queue, it).ok()).collect();
        let held = self.queues[queue].leased_where(|lease| lease.session() == session);
        for (index, _) in held.into_iter().rev().filter(|(index, _)| !listed.contains(index)) {
            self.requeue(queue, index, Cause::Returned);
        }
        let mut order: Vec<_> = (0..lease_refs.len()).collect();
        order.sort_by_key(|&position| lease_refs[position].sequence);
        let mut results = vec![Ok(()); lease_refs.len()];
        let mut seen = BTreeSet::new();
        for position in order {
            results[position] = self.check_receipt(queue, lease_refs[position]).and_then(|index| {
                if seen.insert(index) { self.transfer(queue, index, owner) } else { Ok(()) }
            });
        }
        describe(&results)
    }

    fn transfer(&mut self, queue: usize, index: usize, owner: &str) -> Result<(), &'static str> {
        let state = &mut self.queues[queue];
        let old = state.latest_lease(index).ok_or("expired")?;
        let lease = Lease {
            owner: owner.to_owned(),
            epoch: self.epoch,
            deadline: state.deadline(old.granted_at, self.now + RESUME_MS),
            duration: RESUME_MS,
            on_expiry: OnExpiry::Count,
            ..*old
        };
        if old.session() != lease.session() {
            return Err("invalid");
        }
        if state.messages[index].lease().is_some() {
            *state.lease_mut(index) = lease;
            return Ok(());
        }
        state.check_processing_time(index, self.now)?;
        state.restore(index, lease)
    }

    /// Starts a new epoch. Streams without a session lose their leases, and sessions have `grace_ms` to
    /// return.
    pub fn restart(&mut self, grace_ms: u64) -> String {
        self.streams.clear();
        self.epoch += 1;
        self.sessions_until = self.now + grace_ms;
        self.queues.iter_mut().for_each(|queue| queue.retry_had_last_turn = false);
        self.release_old_streams(|lease| lease.session().is_none())
    }

    /// Releases the leases of the sessions that have not returned since the restart.
    pub fn end_sessions(&mut self) -> String {
        self.release_old_streams(|lease| lease.session().is_some())
    }

    fn release_old_streams(&mut self, is_wanted: impl Fn(&Lease) -> bool) -> String {
        self.ended_leases.clear();
        let mut released = 0;
        for queue in 0..self.queues.len() {
            let is_released = |lease: &Lease| lease.is_of_old_stream(self.epoch) && is_wanted(lease);
            for (index, _) in self.queues[queue].leased_where(is_released) {
                released += self.requeue(queue, index, Cause::Server);
            }
        }
        format!("{released} released")
    }
}

/// Formats the results of receipts the way scripts do.
fn describe(results: &[Result<(), &str>]) -> String {
    if results.iter().all(Result::is_ok) {
        return "ok".to_owned();
    }
    results.iter().map(|result| result.err().unwrap_or("ok")).collect::<Vec<_>>().join(" ")
}
