//! The publishers of a queue's messages, kept so that each token name can be held to its share of the disk.
//!
//! A message does not record its publisher. Instead, a queue's [`Ledger`] divides the sequences into a few
//! *runs*, and knows how many bytes of each run belong to whom. That is exact while each run has one
//! publisher. When publishers interleave too often, neighbouring runs are merged, and a message that leaves a
//! merged run is credited to its publishers in proportion.
//!
//! Invariants:
//! - A ledger's total is the [`disk_cost`] of its queue's messages, including those with a tombstone.
//! - Nobody is charged for more than it has published to the queue.
//! - The size of a ledger is bounded, whatever the number of messages and publishers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Sequence, SmallList, SubQueue};

/// The disk space that a message is assumed to take besides its content: its framing in a chunk, its part of
/// the chunk's row, and its delivery state if it is delayed.
const MESSAGE_OVERHEAD_BYTES: u64 = 64;

/// The number of charges above which [`Runs`] are compacted. Keeps a ledger below 3 KiB in the store.
const CHARGES_MAX: usize = 24;
/// The most charges that a compaction leaves, so that the next one is several publishes away.
const CHARGES_COMPACTED: usize = 16;

/// The disk space that is charged for `messages` with a total size of `bytes`.
#[must_use]
pub fn disk_cost(messages: u64, bytes: u64) -> u64 {
    bytes.saturating_add(messages.saturating_mul(MESSAGE_OVERHEAD_BYTES))
}

/// The token name that messages are charged to. The default is the empty name, which no token has.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublisherName(Arc<str>);

impl PublisherName {
    /// The maximum length, in bytes.
    pub const BYTES_MAX: usize = 40;

    /// `None` if `name` is longer than [`Self::BYTES_MAX`].
    #[must_use]
    pub fn new(name: impl Into<Arc<str>>) -> Option<Self> {
        Some(Self(name.into())).filter(|name| name.0.len() <= Self::BYTES_MAX)
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The bytes that each publisher is charged for in all ledgers together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlogs(BTreeMap<PublisherName, u64>);

impl Backlogs {
    #[must_use]
    pub fn of(&self, publisher: &PublisherName) -> u64 {
        self.0.get(publisher).copied().unwrap_or(0)
    }

    /// The publishers that are charged for something, in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&PublisherName, u64)> {
        self.0.iter().map(|(publisher, &bytes)| (publisher, bytes))
    }

    pub fn add_ledger(&mut self, ledger: &Ledger) {
        ledger.charges().for_each(|charge| self.add(&charge.publisher, charge.bytes));
    }

    pub fn remove_ledger(&mut self, ledger: &Ledger) {
        ledger.charges().for_each(|charge| self.subtract(&charge.publisher, charge.bytes));
    }

    fn add(&mut self, publisher: &PublisherName, bytes: u64) {
        if let Some(total) = self.0.get_mut(publisher) {
            *total = total.saturating_add(bytes);
        } else if bytes > 0 {
            self.0.insert(publisher.clone(), bytes);
        }
    }

    fn subtract(&mut self, publisher: &PublisherName, bytes: u64) {
        match self.0.get_mut(publisher) {
            Some(total) if *total > bytes => *total -= bytes,
            Some(_) => _ = self.0.remove(publisher),
            None => {}
        }
    }
}

/// The publishers of one queue's messages. Those published with a delay have runs of their own, because they
/// stay while their neighbours leave.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ledger {
    pub undelayed: Runs,
    pub delayed: Runs,
}

impl Ledger {
    /// The runs that hold the messages of `sub_queue`.
    #[must_use]
    pub fn runs(&self, sub_queue: SubQueue) -> &Runs {
        if sub_queue.is_delayed() { &self.delayed } else { &self.undelayed }
    }

    /// See [`Self::runs`].
    pub fn runs_mut(&mut self, sub_queue: SubQueue) -> &mut Runs {
        if sub_queue.is_delayed() { &mut self.delayed } else { &mut self.undelayed }
    }

    /// The charges of all runs. A publisher can have several.
    pub fn charges(&self) -> impl Iterator<Item = &Charge> {
        self.undelayed.iter().chain(self.delayed.iter()).flat_map(|run| &run.charges)
    }
}

/// One publisher's part of a [`Run`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Charge {
    pub publisher: PublisherName,
    /// See [`disk_cost`].
    pub bytes: u64,
}

/// The messages from the sequence `first` up to the next run.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Run {
    pub first: Sequence,
    /// One for each publisher.
    #[serde(with = "crate::codec::small_list")]
    pub charges: SmallList<Charge>,
}

impl Run {
    fn bytes(&self) -> u64 {
        self.charges.iter().map(|charge| charge.bytes).fold(0, u64::saturating_add)
    }

    fn only_publisher(&self) -> Option<&PublisherName> {
        if let [charge] = &self.charges[..] { Some(&charge.publisher) } else { None }
    }

    fn add(&mut self, publisher: &PublisherName, bytes: u64) {
        match self.charges.iter_mut().find(|charge| charge.publisher == *publisher) {
            Some(charge) => charge.bytes = charge.bytes.saturating_add(bytes),
            None => self.charges.push(Charge { publisher: publisher.clone(), bytes }),
        }
    }

    /// Credits `bytes`, at most the run's total, to its publishers in proportion.
    fn release(&mut self, mut bytes: u64, backlogs: &mut Backlogs) {
        let mut total = self.bytes();
        for charge in &mut self.charges {
            let part = (u128::from(bytes) * u128::from(charge.bytes)).checked_div(total.into());
            let part = part.and_then(|part| u64::try_from(part).ok()).unwrap_or(0).min(charge.bytes);
            (bytes, total) = (bytes.saturating_sub(part), total.saturating_sub(charge.bytes));
            charge.bytes -= part;
            backlogs.subtract(&charge.publisher, part);
        }
        self.charges.retain(|charge| charge.bytes > 0);
    }

    /// Keeps the largest publishers, as in the frequent items algorithm of Misra and Gries (1982): each is
    /// relieved of as much as the largest one that is dropped, and that amount is charged to the empty name.
    /// So a publisher cannot stay unnoticed by growing in small steps.
    fn drop_small_publishers(&mut self, backlogs: &mut Backlogs) {
        let nobody = PublisherName::default();
        self.charges.sort_by_key(|charge| (charge.publisher == nobody, Reverse(charge.bytes)));
        let Some(relief) = self.charges.get(CHARGES_COMPACTED - 1).map(|charge| charge.bytes) else { return };
        let mut relieved = 0_u64;
        for charge in self.charges.iter_mut().filter(|charge| charge.publisher != nobody) {
            let part = relief.min(charge.bytes);
            charge.bytes -= part;
            backlogs.subtract(&charge.publisher, part);
            relieved = relieved.saturating_add(part);
        }
        self.add(&nobody, relieved);
        backlogs.add(&nobody, relieved);
        self.charges.retain(|charge| charge.bytes > 0);
    }
}

/// Runs in sequence order. The methods that change them keep [`Backlogs`] up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Runs(Vec<Run>);

/// The inverse of [`Runs::iter`].
impl FromIterator<Run> for Runs {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Self {
        Self(runs.into_iter().collect())
    }
}

impl Runs {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Run> {
        self.0.iter()
    }

    /// Charges `bytes` for new messages, which start at or after `first`.
    pub fn charge(
        &mut self,
        first: Sequence,
        publisher: &PublisherName,
        bytes: u64,
        backlogs: &mut Backlogs,
    ) {
        if bytes == 0 {
            return;
        }
        backlogs.add(publisher, bytes);
        if let Some(last) = self.0.last_mut().filter(|last| last.only_publisher() == Some(publisher)) {
            return last.add(publisher, bytes);
        }
        self.0.reserve_exact(1);
        self.0.push(Run { first, charges: [Charge { publisher: publisher.clone(), bytes }].into() });
        if self.charge_count() > CHARGES_MAX {
            self.compact(backlogs);
        }
    }

    /// Releases the charges for messages that have left, given the sequence and [`disk_cost`] of each.
    pub fn release(&mut self, messages: impl IntoIterator<Item = (Sequence, u64)>, backlogs: &mut Backlogs) {
        let mut messages = messages.into_iter().peekable();
        while let Some((sequence, mut bytes)) = messages.next() {
            let sequences = self.sequences_of_run(self.index_of(sequence));
            while let Some((_, more)) = messages.next_if(|(next, _)| sequences.contains(next)) {
                bytes = bytes.saturating_add(more);
            }
            self.release_from(sequence, bytes, backlogs);
        }
    }

    /// Releases `bytes` of the newest messages.
    pub fn release_newest(&mut self, bytes: u64, backlogs: &mut Backlogs) {
        self.release_from(Sequence(u64::MAX), bytes, backlogs);
    }

    /// The publisher of a message. The messages of a merged run are spread over its publishers in proportion.
    #[must_use]
    pub fn publisher_of(&self, sequence: Sequence) -> PublisherName {
        let Some(run) = self.0.get(self.index_of(sequence)) else { return PublisherName::default() };
        // Fibonacci hashing spreads consecutive sequences evenly over `0..2^64`.
        let fraction = sequence.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let position = (u128::from(fraction) * u128::from(run.bytes())) >> 64;
        let mut end = 0;
        let charge = run.charges.iter().find(|charge| {
            end += u128::from(charge.bytes);
            position < end
        });
        charge.map(|charge| charge.publisher.clone()).unwrap_or_default()
    }

    /// Takes `bytes` from the run of `sequence`, and from its neighbours if that run has too few.
    fn release_from(&mut self, sequence: Sequence, mut bytes: u64, backlogs: &mut Backlogs) {
        while bytes > 0 {
            let index = self.index_of(sequence);
            let Some(run) = self.0.get_mut(index) else { return };
            let total = run.bytes();
            run.release(bytes.min(total), backlogs);
            if bytes >= total {
                self.0.remove(index);
            }
            bytes = bytes.saturating_sub(total);
        }
    }

    /// The run that holds `sequence`, or else the first run.
    fn index_of(&self, sequence: Sequence) -> usize {
        self.0.partition_point(|run| run.first <= sequence).saturating_sub(1)
    }

    fn sequences_of_run(&self, index: usize) -> Range<Sequence> {
        let first = |index| self.0.get(index).map_or(Sequence(u64::MAX), |run: &Run| run.first);
        first(index)..first(index + 1)
    }

    fn charge_count(&self) -> usize {
        self.0.iter().map(|run| run.charges.len()).sum()
    }

    /// Merges neighbours of the same publisher, which loses nothing, and then ever larger ones.
    fn compact(&mut self, backlogs: &mut Backlogs) {
        let total = self.0.iter().map(Run::bytes).fold(0, u64::saturating_add);
        let mut merged_bytes_max = 0_u64;
        while self.charge_count() > CHARGES_COMPACTED {
            if let [run] = &mut self.0[..] {
                return run.drop_small_publishers(backlogs);
            }
            self.0.dedup_by(|next, run| {
                let is_lossless =
                    run.only_publisher().is_some_and(|only| next.only_publisher() == Some(only));
                let merges = is_lossless || run.bytes().saturating_add(next.bytes()) <= merged_bytes_max;
                if merges {
                    next.charges.iter().for_each(|charge| run.add(&charge.publisher, charge.bytes));
                }
                merges
            });
            merged_bytes_max = merged_bytes_max.saturating_mul(2).max(total / 16 + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The runs of one queue, and the next sequence.
    #[derive(Default)]
    struct Fixture {
        runs: Runs,
        backlogs: Backlogs,
        next: u64,
    }

    fn name(text: &str) -> PublisherName {
        PublisherName::new(text).unwrap()
    }

    impl Fixture {
        fn publish(&mut self, publisher: &str, bytes: u64) -> (Sequence, u64) {
            self.next += 1;
            self.runs.charge(Sequence(self.next), &name(publisher), bytes, &mut self.backlogs);
            assert!(self.runs.charge_count() <= CHARGES_MAX);
            (Sequence(self.next), bytes)
        }

        fn release(&mut self, messages: &[(Sequence, u64)]) {
            self.runs.release(messages.iter().copied(), &mut self.backlogs);
        }

        fn backlog(&self, publisher: &str) -> u64 {
            self.backlogs.of(&name(publisher))
        }
    }

    #[test]
    fn a_publisher_whose_messages_pass_a_backlog_is_not_charged_for_it() {
        let mut queue = Fixture::default();
        for _ in 0..1000 {
            queue.publish("stays", 100);
            let passing = queue.publish("passes", 5000);
            queue.release(&[passing]);
        }
        assert_eq!((queue.backlog("stays"), queue.backlog("passes")), (100_000, 0));
    }

    #[test]
    fn interleaved_publishers_are_charged_for_about_what_they_have_left() {
        let mut queue = Fixture::default();
        let mut messages = Vec::new();
        for round in 0..10_000 {
            messages.push(queue.publish("steady", 100));
            messages.push(queue.publish(if round < 5000 { "early" } else { "late" }, 100));
        }
        assert_eq!(
            ["steady", "early", "late"].map(|name| queue.backlog(name)),
            [1_000_000, 500_000, 500_000]
        );
        messages[..10_000].chunks(7).for_each(|acked| queue.release(acked));
        for (publisher, left) in [("steady", 500_000), ("early", 0), ("late", 500_000)] {
            assert!(queue.backlog(publisher).abs_diff(left) < 125_000, "{:?}", queue.backlogs);
        }
        queue.release(&messages[10_000..]);
        assert_eq!((queue.runs, queue.backlogs), Default::default());
    }

    #[test]
    fn a_large_publisher_cannot_hide_among_many_small_ones() {
        let mut queue = Fixture::default();
        for round in 0..3000 {
            queue.publish(&format!("small-{round}"), 1000);
            (0..10).for_each(|_| _ = queue.publish("large", 100));
        }
        assert!((2_500_000..=3_000_000).contains(&queue.backlog("large")), "{:?}", queue.backlogs);
        assert!((0..3000).all(|round| queue.backlog(&format!("small-{round}")) <= 1000));
        assert_eq!(queue.backlogs.iter().map(|(_, bytes)| bytes).sum::<u64>(), 6_000_000);
    }

    #[test]
    fn the_messages_of_a_merged_run_are_spread_over_its_publishers() {
        let charges = [("a", 300), ("b", 100)].map(|(text, bytes)| Charge { publisher: name(text), bytes });
        let runs = Runs::from_iter([Run { first: Sequence(1), charges: charges.into_iter().collect() }]);
        let of_a = (1..=400).filter(|&sequence| runs.publisher_of(Sequence(sequence)) == name("a")).count();
        assert!((295..=305).contains(&of_a), "{of_a}");
    }
}
