//! The memory of deliveries and large responses that no transport has taken yet.
//!
//! A consumer's *first* message, the one that it gets while it has nothing unsent, may use the whole limit.
//! Further messages only keep its connection busy, so all of those together get half. Both go by the caller's
//! fair share. A consumer that is refused a first message becomes a *waiter*.
//!
//! Invariants:
//! - The total exceeds the limit by at most one message, one tiny message for each consumer, and the callers'
//!   guaranteed parts. Those end at twice the limit.
//! - Clients that stop reading cannot keep the others waiting: while there are waiters, the calls that hold
//!   the most and make no progress are *evicted*. Otherwise a client may pause as long as it likes.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use bbq_types::{Credit, LeaseOwnerId, Millis, Timestamp, remaining_share};

use crate::limits::CallerName;

/// The memory of an unsent delivery in addition to its message.
const DELIVERY_BYTES: u64 = 128;
/// A first message of up to this size always fits.
const TINY_BYTES: u64 = 1 << 10;
/// A first message of up to this size needs no fair share, only room.
const SMALL_BYTES: u64 = 64 << 10;
/// The memory that a caller gets even while another one's large response has overdrawn the limit.
const GUARANTEED_BYTES: u64 = 256 << 10;
/// The bounds of how long a transport may take nothing before its call can be evicted.
const STALL_SECONDS_MIN: u64 = 2;
const STALL_SECONDS_MAX: u64 = 10;
/// Each such part of the limit allows a second. A larger budget has larger flow-control windows, and a slow
/// reader's progress shows only once for each half of a window.
const BYTES_PER_STALL_SECOND: u64 = 6 << 20;
/// The time for a call that last waited for the broker, which may be waiting for the disk.
const IDLE_STALL_TIME: Millis = Millis::seconds(30);
/// How often the longest waiter gets its message regardless of fair shares.
const TURN_INTERVAL: Millis = Millis::seconds(5);
const EVICTION_INTERVAL: Millis = Millis(100);
const WARNING_INTERVAL: Millis = Millis::seconds(10);
/// The minimum number of entries at which the callers and calls that have ended are swept out.
const SWEEP_MIN: usize = 64;

/// The unsent bytes of all callers.
#[derive(Debug)]
pub(crate) struct UnsentShares {
    limit: u64,
    bytes: AtomicU64,
    /// Counts the progress of all calls, which puts them in order of recency.
    progress: AtomicU64,
    has_waiters: AtomicBool,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    callers: HashMap<CallerName, Weak<CallerUnsent>>,
    /// The calls that can be evicted.
    holders: Vec<Holder>,
    /// The size of `callers` and `holders` together at which they are swept.
    sweep_at: usize,
    /// Longest waiter first.
    waiters: Vec<Weak<UnsentCounters>>,
    next_turn_at: Option<Timestamp>,
    next_eviction_at: Timestamp,
    next_warning_at: Timestamp,
}

#[derive(Debug)]
struct Holder {
    counters: Weak<UnsentCounters>,
    /// The call's progress when it was last seen to hold something, and since when that has been so.
    seen: Option<(u64, Timestamp)>,
}

/// The unsent bytes of all calls of one caller.
#[derive(Debug)]
struct CallerUnsent {
    name: CallerName,
    bytes: AtomicU64,
    shares: Arc<UnsentShares>,
}

/// The default has no limit, and shares its total with no other caller.
impl Default for CallerUnsent {
    fn default() -> Self {
        Self {
            name: CallerName::default(),
            bytes: AtomicU64::new(0),
            shares: UnsentShares::new(u64::MAX / 2),
        }
    }
}

/// Drops everything that a call holds, and returns whether it could.
type Evict = Box<dyn Fn() -> bool + Send + Sync>;

/// Counts what was assigned to one call and has not been taken by its transport.
///
/// The broker increments the counters and the call's task decrements them, so in the common case the two
/// exchange no messages.
#[derive(Default)]
pub struct UnsentCounters {
    lease_owner: LeaseOwnerId,
    messages: AtomicU64,
    bytes: AtomicU64,
    /// Set when the broker has hit a limit and wants an event once the counters drop.
    wants_event: AtomicBool,
    /// The memory for the message that a waiter was refused; 0 if the call is no waiter.
    wanted_bytes: AtomicU64,
    /// Whether the next first message may exceed the fair share.
    has_turn: AtomicBool,
    /// The value of `UnsentShares::progress` when the transport last took something.
    progress: AtomicU64,
    /// Whether the transport has asked for more than there was.
    is_idle: AtomicBool,
    is_evicted: AtomicBool,
    evict: OnceLock<Evict>,
    caller: Arc<CallerUnsent>,
}

impl std::fmt::Debug for UnsentCounters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnsentCounters").field("memory", &self.memory()).finish_non_exhaustive()
    }
}

fn memory_of(Credit { messages, bytes }: Credit) -> u64 {
    bytes + u64::from(messages) * DELIVERY_BYTES
}

impl UnsentCounters {
    fn memory(&self) -> u64 {
        self.bytes.load(SeqCst) + self.messages.load(SeqCst) * DELIVERY_BYTES
    }

    /// Whether another message of `size` bytes fits. If it does not, the broker is told when to try again:
    /// by the result of `subtract_sent`, or by [`UnsentShares::admit_waiters`].
    pub(crate) fn fits(self: &Arc<Self>, limit: Credit, size: u32) -> bool {
        let memory = u64::from(size) + DELIVERY_BYTES;
        if self.messages.load(SeqCst) > 0 {
            if self.fits_further(limit, size) {
                return true;
            }
            self.wants_event.store(true, SeqCst);
            // Check again: the consumer may have called `subtract_sent` before it could see the flag.
            if self.messages.load(SeqCst) > 0 {
                return self.fits_further(limit, size);
            }
        }
        let fits = self.fits_first(memory);
        if !fits && self.wanted_bytes.swap(memory, Relaxed) == 0 {
            self.caller.shares.lock().waiters.push(Arc::downgrade(self));
            self.caller.shares.has_waiters.store(true, Relaxed);
        }
        fits
    }

    fn fits_further(&self, credit: Credit, size: u32) -> bool {
        let shares = &self.caller.shares;
        let memory = u64::from(size) + DELIVERY_BYTES;
        let total = shares.bytes.load(SeqCst);
        let own = self.caller.bytes.load(SeqCst);
        self.messages.load(SeqCst) < u64::from(credit.messages)
            && self.bytes.load(SeqCst).saturating_add(u64::from(size)) <= credit.bytes
            && self.memory() + memory <= shares.limit / 8
            && memory <= remaining_share(shares.limit / 2, total, own)
    }

    fn fits_first(&self, memory: u64) -> bool {
        let shares = &self.caller.shares;
        let limit = shares.limit;
        let total = shares.bytes.load(SeqCst);
        let own = self.caller.bytes.load(SeqCst);
        if own + memory <= GUARANTEED_BYTES && total / 2 < limit {
            return true;
        }
        if memory <= SMALL_BYTES {
            return memory <= TINY_BYTES || total + memory <= limit;
        }
        memory <= remaining_share(limit, total, own)
            // One large message for each caller, as long as room is left for small ones.
            || own < memory / 2 && total + memory <= limit - limit / 8
            // A message passes however large it is.
            || total <= limit / 4
            || self.has_turn.load(Relaxed) && total <= limit
    }

    pub(crate) fn add(&self, size: u32) {
        let credit = Credit { messages: 1, bytes: size.into() };
        self.bytes.fetch_add(credit.bytes, SeqCst);
        self.caller.bytes.fetch_add(memory_of(credit), SeqCst);
        self.caller.shares.bytes.fetch_add(memory_of(credit), SeqCst);
        self.messages.fetch_add(1, SeqCst);
        self.has_turn.store(false, Relaxed);
        // A waiter that got a message after all wants next to nothing, so the next admission removes it.
        self.wanted_bytes.fetch_min(1, Relaxed);
    }

    /// Adds a response of `size` bytes if there is room for it. A long wait waives the fair share.
    pub(crate) fn try_reserve(&self, size: u32, waited: Millis) -> bool {
        let _one_at_a_time = self.caller.shares.lock();
        self.has_turn.store(waited >= TURN_INTERVAL, Relaxed);
        let fits = self.fits_first(u64::from(size) + DELIVERY_BYTES);
        if fits {
            self.add(size);
        }
        fits
    }

    /// Subtracts deliveries that were sent or skipped. Returns whether the broker must be notified.
    #[must_use]
    pub fn subtract_sent(&self, credit: Credit) -> bool {
        self.bytes.fetch_sub(credit.bytes, SeqCst);
        self.caller.bytes.fetch_sub(memory_of(credit), SeqCst);
        self.caller.shares.bytes.fetch_sub(memory_of(credit), SeqCst);
        self.messages.fetch_sub(u64::from(credit.messages), SeqCst);
        self.wants_event.load(SeqCst) && self.wants_event.swap(false, SeqCst)
    }

    /// Lets the call be evicted. `evict` must drop what the call holds, and return whether it could.
    pub fn allow_eviction(self: &Arc<Self>, evict: impl Fn() -> bool + Send + Sync + 'static) {
        if self.evict.set(Box::new(evict)).is_ok() {
            let mut registry = self.caller.shares.lock();
            registry.sweep();
            registry.holders.push(Holder { counters: Arc::downgrade(self), seen: None });
        }
    }

    /// Records that the transport has taken a part of the response.
    pub fn record_progress(&self) {
        self.progress.store(self.caller.shares.progress.fetch_add(1, Relaxed) + 1, Relaxed);
        self.is_idle.store(false, Relaxed);
    }

    /// Records that the transport is waiting for more.
    pub fn record_idle(&self) {
        self.is_idle.store(true, Relaxed);
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.is_evicted.load(SeqCst)
    }
}

impl Registry {
    fn sweep(&mut self) {
        if self.callers.len() + self.holders.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.callers.retain(|_, caller| caller.strong_count() > 0);
            self.holders.retain(|holder| holder.counters.strong_count() > 0);
            self.sweep_at = 2 * (self.callers.len() + self.holders.len());
        }
    }
}

impl Holder {
    /// The call, if it has held something for too long without progress.
    fn if_stalled(&mut self, now: Timestamp) -> Option<Arc<UnsentCounters>> {
        let seen = self.seen.take();
        let counters = self.counters.upgrade().filter(|counters| counters.memory() > 0)?;
        let progress = counters.progress.load(Relaxed);
        let since = seen.filter(|&(before, _)| before == progress).map_or(now, |(_, since)| since);
        self.seen = Some((progress, since));
        let seconds = (counters.caller.shares.limit / BYTES_PER_STALL_SECOND)
            .clamp(STALL_SECONDS_MIN, STALL_SECONDS_MAX);
        let time = if counters.is_idle.load(Relaxed) { IDLE_STALL_TIME } else { Millis::seconds(seconds) };
        (since.after(time) <= now).then_some(counters)
    }
}

impl UnsentShares {
    /// `limit` is in bytes.
    pub(crate) fn new(limit: u64) -> Arc<Self> {
        let (bytes, progress, has_waiters) = Default::default();
        Arc::new(Self { limit, bytes, progress, has_waiters, registry: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates the counters for a new call of the caller `name`.
    pub(crate) fn new_counters(
        self: &Arc<Self>,
        name: &CallerName,
        lease_owner: LeaseOwnerId,
    ) -> Arc<UnsentCounters> {
        let mut registry = self.lock();
        let caller = registry.callers.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            registry.sweep();
            let name = Arc::clone(name);
            let shares = Arc::clone(self);
            let caller = Arc::new(CallerUnsent { name, bytes: AtomicU64::new(0), shares });
            registry.callers.insert(Arc::clone(&caller.name), Arc::downgrade(&caller));
            caller
        });
        let counters = UnsentCounters {
            lease_owner,
            messages: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            wants_event: AtomicBool::new(false),
            wanted_bytes: AtomicU64::new(0),
            has_turn: AtomicBool::new(false),
            progress: AtomicU64::new(0),
            is_idle: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            evict: OnceLock::new(),
            caller,
        };
        counters.record_progress();
        Arc::new(counters)
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Relaxed)
    }

    /// Removes and returns the waiters whose message fits now. Of those with a large message it takes only
    /// the one that was last active, because that one is most likely to read it, and the others would have
    /// theirs read from disk in vain.
    pub(crate) fn admit_waiters(&self, now: Timestamp) -> Vec<LeaseOwnerId> {
        let mut registry = self.lock();
        let mut waiters: Vec<_> = registry.waiters.iter().filter_map(Weak::upgrade).collect();
        let turn_at = registry.next_turn_at.get_or_insert(now.after(TURN_INTERVAL));
        if *turn_at <= now
            && let Some(longest) = waiters.first()
        {
            longest.has_turn.store(true, Relaxed);
            *turn_at = now.after(TURN_INTERVAL);
        }
        let wanted = |waiter: &UnsentCounters| waiter.wanted_bytes.load(Relaxed);
        let fitting = waiters.iter().filter(|waiter| waiter.fits_first(wanted(waiter)));
        let (mut admitted, large): (Vec<_>, Vec<_>) =
            fitting.partition(|waiter| wanted(waiter) <= SMALL_BYTES);
        let precedence =
            |waiter: &&Arc<UnsentCounters>| (waiter.has_turn.load(Relaxed), waiter.progress.load(Relaxed));
        admitted.extend(large.into_iter().max_by_key(precedence));
        for waiter in &admitted {
            waiter.wanted_bytes.store(0, Relaxed);
        }
        let admitted = admitted.into_iter().map(|waiter| waiter.lease_owner).collect();
        waiters.retain(|waiter| wanted(waiter) > 0);
        registry.waiters = waiters.iter().map(Arc::downgrade).collect();
        if waiters.is_empty() {
            registry.next_turn_at = None;
            self.has_waiters.store(false, Relaxed);
        }
        admitted
    }

    /// Evicts stalled calls, largest first, until the rest hold too little to keep any message out. Call it
    /// repeatedly while somebody waits for memory.
    pub(crate) fn evict_stalled(&self, now: Timestamp) {
        let mut registry = self.lock();
        if now < registry.next_eviction_at {
            return;
        }
        registry.next_eviction_at = now.after(EVICTION_INTERVAL);
        let stalled = registry.holders.iter_mut().filter_map(|holder| holder.if_stalled(now));
        let mut stalled: Vec<_> = stalled.map(|counters| (counters.memory(), counters)).collect();
        let mut held: u64 = stalled.iter().map(|(bytes, _)| bytes).sum();
        stalled.sort_by_key(|&(bytes, _)| Reverse(bytes));
        for (bytes, counters) in stalled {
            if held <= self.limit / 8 || bytes <= TINY_BYTES {
                break;
            }
            counters.is_evicted.store(true, SeqCst);
            if !counters.evict.get().is_some_and(|evict| evict()) {
                counters.is_evicted.store(false, SeqCst);
                continue;
            }
            held -= bytes;
            metrics::counter!("bbq_stalled_calls_reset_total").increment(1);
            if registry.next_warning_at <= now {
                registry.next_warning_at = now.after(WARNING_INTERVAL);
                tracing::warn!(
                    token = &*counters.caller.name,
                    bytes,
                    limit = self.limit,
                    "reset a call that does not read its response, because others wait for the memory; \
                     have the client read, lower its max_in_flight, or raise `memory`"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = 1 << 20;
    const CREDIT: Credit = Credit { messages: 1000, bytes: u64::MAX };

    fn consumer(shares: &Arc<UnsentShares>, caller: &str, id: u64) -> Arc<UnsentCounters> {
        shares.new_counters(&caller.into(), LeaseOwnerId(id))
    }

    /// Assigns messages of `size` bytes until one is refused, and returns how many fitted.
    fn fill(unsent: &Arc<UnsentCounters>, size: u32) -> usize {
        (0..).take_while(|_| unsent.fits(CREDIT, size)).map(|_| unsent.add(size)).count()
    }

    /// Makes a call that holds one message of `size` bytes evictable.
    fn allow_eviction(unsent: &Arc<UnsentCounters>, size: u32) {
        let weak = Arc::downgrade(unsent);
        unsent.allow_eviction(move || {
            let _ = weak.upgrade().unwrap().subtract_sent(Credit { messages: 1, bytes: size.into() });
            true
        });
    }

    #[test]
    fn a_caller_gets_its_fair_share_and_every_consumer_at_least_one_small_message() {
        let shares = UnsentShares::new(16_000);
        let size = 1000 - 128;
        let greedy = [0, 1, 2, 3].map(|id| consumer(&shares, "greedy", id));
        assert_eq!(greedy.each_ref().map(|unsent| fill(unsent, size)), [2, 2, 1, 1]);
        assert!(
            greedy[0].subtract_sent(Credit { messages: 2, bytes: 2 * 872 }),
            "the broker must be notified"
        );
        assert_eq!(fill(&consumer(&shares, "other", 4), size), 2, "half of what is left");
    }

    #[test]
    fn many_callers_with_large_messages_stay_within_the_limit_and_leave_room_for_small_ones() {
        let shares = UnsentShares::new(12 << 20);
        let all: Vec<_> = (0..300).map(|id| consumer(&shares, &(id % 20).to_string(), id)).collect();
        assert_eq!(all.iter().map(|unsent| fill(unsent, 4 * MIB)).sum::<usize>(), 2);
        assert_eq!(fill(&consumer(&shares, "0", 300), 50_000), 1);
        assert_eq!(fill(&consumer(&UnsentShares::new(1 << 20), "a", 0), 16 * MIB), 1, "one always passes");
    }

    #[test]
    fn only_calls_without_progress_are_evicted_and_the_latest_waiter_goes_first() {
        let shares = UnsentShares::new(12 << 20);
        let [stalled, slow, old, new] = [("a", 0), ("b", 1), ("a", 2), ("a", 3)].map(|(caller, id)| {
            let unsent = consumer(&shares, caller, id);
            allow_eviction(&unsent, 4 * MIB);
            fill(&unsent, 4 * MIB);
            unsent
        });
        for now in [0, 1000, 1900] {
            shares.evict_stalled(Timestamp(now));
            assert!(shares.admit_waiters(Timestamp(now)).is_empty() && !stalled.is_evicted());
            slow.record_progress();
        }
        shares.evict_stalled(Timestamp(2000));
        assert!(stalled.is_evicted() && !slow.is_evicted());
        assert_eq!(shares.admit_waiters(Timestamp(2000)), [LeaseOwnerId(3)]);
        assert_eq!(fill(&new, 4 * MIB), 1);
        assert_eq!(shares.admit_waiters(Timestamp(4999)), []);
        assert_eq!(
            shares.admit_waiters(Timestamp(5000)),
            [LeaseOwnerId(2)],
            "the longest waiter gets a turn"
        );
        assert_eq!(fill(&old, 4 * MIB), 1);
        assert!(!shares.has_waiters());
    }

    #[test]
    fn inactive_callers_are_swept_out() {
        let shares = UnsentShares::new(1);
        let _active_consumer = consumer(&shares, "stays", 0);
        for name in 0..10_000 {
            allow_eviction(&consumer(&shares, &name.to_string(), name), 0);
        }
        let registry = shares.lock();
        assert!(registry.callers.len() + registry.holders.len() <= SWEEP_MIN);
        assert!(registry.callers.contains_key("stays"));
    }

    #[test]
    fn unread_pages_of_one_caller_do_not_keep_an_ordinary_job_from_another() {
        let shares = UnsentShares::new(7 << 20);
        let counters = |name: &str| shares.new_counters(&name.into(), LeaseOwnerId::default());
        let pages = [counters("reader"), counters("reader")];
        assert!(pages.iter().all(|page| page.try_reserve(4 << 20, TURN_INTERVAL)));
        assert!(!counters("reader").fits_first(100_000));
        assert!(counters("worker").fits_first(100_000));
    }
}
