//! Fair shares of the disk: a token name's backlog is refused before the disk is low for everybody.
//!
//! The space that a name *could* use is its own backlog plus the disk's headroom, the free space above the
//! reserve. Its share is about nine tenths of that. So a lone publisher can use most of the disk, a second
//! one most of the rest, and a name with a small backlog can publish until the disk is low. The rule of the
//! other fair shares would leave half of every disk unused.
//!
//! The backlogs are replicated state (see [`bbq_types::Ledger`]), so a new leader grants no fresh share. The
//! headroom is measured, so the shares follow other programs' files and a disk that is enlarged.

use bbq_engine::Queue;
use bbq_types::{Backlogs, PAGE_BYTES_MAX, PublisherName};
use xxhash_rust::xxh3::xxh3_64;

use super::error::BrokerError;
use crate::limits::CallerName;

/// The effect of a change on the existing backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// It only adds messages.
    Publish,
    /// It takes messages a step further, by an ack, a drop or a move, and may grow in that step. That must be
    /// possible for a backlog that has reached its share, so it may use half of what the share leaves free.
    Processing,
}

/// The [`disk_cost`](bbq_types::disk_cost) of the messages that one call stores and removes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskChange {
    pub(crate) added: u64,
    pub(crate) acked: u64,
    /// An estimate of what DROP_OLDEST queues will drop.
    pub(crate) dropped: u64,
}

/// The shares at one moment. All amounts are in bytes.
pub(crate) struct DiskShares<'a> {
    pub(crate) backlogs: &'a Backlogs,
    /// The free space above the reserve. In a cluster, what a majority of the voters has.
    pub(crate) headroom: u64,
    /// An upper bound for any backlog's real size. Backlogs are counted before compression.
    pub(crate) stored: u64,
    /// `store.reserve_bytes`.
    pub(crate) reserve: u64,
}

impl DiskShares<'_> {
    /// The disk space that `publisher` is charged for.
    pub(crate) fn held_by(&self, publisher: &PublisherName) -> u64 {
        self.backlogs.of(publisher).min(self.stored)
    }

    /// How much a name that holds `held` may hold.
    pub(crate) fn share(&self, held: u64, growth: Growth) -> u64 {
        let usable = held.saturating_add(self.headroom);
        // On a small disk, a tenth would be lost in the ups and downs of the journal and the checkpoints.
        let kept_free = (usable / 10).saturating_add(self.reserve).min(usable / 3);
        match growth {
            Growth::Publish => usable - kept_free,
            Growth::Processing => usable - kept_free / 2,
        }
    }

    /// Checks that the backlog of `publisher` may grow by `bytes`.
    pub(crate) fn check(
        &self,
        publisher: &PublisherName,
        bytes: u64,
        growth: Growth,
    ) -> Result<(), BrokerError> {
        let held = self.held_by(publisher);
        if held.saturating_add(bytes) <= self.share(held, growth) {
            return Ok(());
        }
        let token = publisher.as_str().to_owned();
        let share = self.share(held, Growth::Publish);
        Err(BrokerError::DiskShare { token, held, share })
    }

    /// Checks a publish or a transaction. One that acks as much as it adds is always allowed, so that a
    /// pipeline can drain.
    pub(crate) fn check_change(
        &self,
        publisher: &PublisherName,
        change: DiskChange,
    ) -> Result<(), BrokerError> {
        let DiskChange { added, acked, dropped } = change;
        if added <= acked {
            return Ok(());
        }
        let growth = if acked + dropped > 0 { Growth::Processing } else { Growth::Publish };
        self.check(publisher, added.saturating_sub(acked + dropped), growth)
    }

    /// Whether messages may move out of `queue`. A dead letter is larger than its original, and a message
    /// that is moved from the middle of a backlog leaves its space behind. Moves stop once most of the
    /// queue belongs to names that have no room for that.
    pub(crate) fn allows_moves_from(&self, queue: &Queue) -> bool {
        let charges = || queue.record().ledger.charges();
        let is_over = |publisher| self.check(publisher, 0, Growth::Processing).is_err();
        let over = charges().filter(|charge| is_over(&charge.publisher)).map(|charge| charge.bytes);
        over.sum::<u64>() <= charges().map(|charge| charge.bytes).sum::<u64>() / 2
    }

    /// Whether nacks may add error texts to the disk, where `retry_pages` pages hold retries already. No
    /// backlog is charged for the texts, so together they may take only a quarter of the space that they
    /// could use.
    pub(crate) fn allows_error_texts(&self, retry_pages: u64) -> bool {
        let held = retry_pages.saturating_mul(PAGE_BYTES_MAX as u64).min(self.stored);
        held < held.saturating_add(self.headroom) / 4
    }

    /// The `count` largest backlogs, each with its name, size and share.
    pub(crate) fn largest(&self, count: usize) -> Vec<(PublisherName, u64, u64)> {
        let mut named: Vec<_> = self.backlogs.iter().filter(|(name, _)| !name.as_str().is_empty()).collect();
        if named.len() > count {
            named.select_nth_unstable_by_key(count, |&(_, bytes)| std::cmp::Reverse(bytes));
            named.truncate(count);
        }
        let row = |(name, _): (&PublisherName, u64)| {
            let held = self.held_by(name);
            (name.clone(), held, self.share(held, Growth::Publish))
        };
        named.into_iter().map(row).collect()
    }
}

/// The name under which `caller` is charged. A long name is cut short, and ends in its hash.
pub(crate) fn publisher_name(caller: &CallerName) -> PublisherName {
    PublisherName::new(caller.clone()).unwrap_or_else(|| {
        let hash = format!("~{:016x}", xxh3_64(caller.as_bytes()));
        let start = (0..=PublisherName::BYTES_MAX - hash.len()).rev().find_map(|end| caller.get(..end));
        PublisherName::new(start.unwrap_or_default().to_owned() + &hash).unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_publisher_gets_most_of_a_disk_and_the_next_one_most_of_the_rest() {
        const MIB: u64 = 1 << 20;
        let backlogs = Backlogs::default();
        let mut shares =
            DiskShares { backlogs: &backlogs, headroom: 10_000 * MIB, stored: 0, reserve: 64 * MIB };
        let taken = [(); 4].map(|()| {
            let share = shares.share(0, Growth::Publish);
            shares.headroom -= share;
            assert_eq!(shares.share(share, Growth::Publish), share, "using a share does not change it");
            assert!(shares.share(share, Growth::Processing) > share);
            share / MIB
        });
        assert_eq!(taken, [8936, 893, 113, 37]);
    }

    #[test]
    fn long_names_stay_distinct() {
        let names = ["a", "b"].map(|end| publisher_name(&format!("jwt:{}{end}", "ä".repeat(100)).into()));
        assert!(names[0] != names[1] && names[0].as_str().starts_with("jwt:ää"), "{names:?}");
        assert_eq!(publisher_name(&"mail".into()).as_str(), "mail");
    }
}
