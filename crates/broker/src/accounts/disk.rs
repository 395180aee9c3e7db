//! Fair shares of the disk: a namespace's publishes are refused before the disk is low for everybody.
//!
//! The space that a namespace *could* use is its own backlog plus the disk's headroom, the free space above
//! the reserve. Its share is about nine tenths of that. So a lone namespace can use most of the disk, a second
//! one most of the rest, and one with a small backlog can publish until the disk is low. The headroom is
//! measured, so the shares follow other programs' files and a disk that is enlarged.

use bbq_types::PAGE_BYTES_MAX;

use super::account::{Account, Demand};

/// The effect of a change on the existing backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Growth {
    /// It only adds data.
    Publish,
    /// It takes messages a step further, by an ack, a drop or a move, and may grow in that step. That must be
    /// possible for a backlog that has reached its share, so it may use half of what the share leaves free.
    Processing,
}

/// The disk at one moment. All amounts are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk {
    /// The free space above the reserve. In a cluster, what a majority of the voters has.
    pub(crate) headroom: u64,
    /// An upper bound for any backlog's real size. Backlogs are counted before compression.
    pub(crate) stored: u64,
    /// `store.reserve_bytes`.
    pub(crate) reserve: u64,
}

impl Disk {
    /// The space that `account` is charged for.
    pub(super) fn held_by(self, account: &Account) -> u64 {
        account.disk.min(self.stored)
    }

    /// How much a namespace that holds `held` may hold.
    pub(super) fn share(self, held: u64, growth: Growth) -> u64 {
        let usable = held.saturating_add(self.headroom);
        // On a small disk, a tenth would be lost in the ups and downs of the journal and the checkpoints.
        let kept_free = (usable / 10).saturating_add(self.reserve).min(usable / 3);
        match growth {
            Growth::Publish => usable - kept_free,
            Growth::Processing => usable - kept_free / 2,
        }
    }

    pub(super) fn has_room(self, account: &Account, bytes: u64, growth: Growth) -> bool {
        let held = self.held_by(account);
        held.saturating_add(bytes) <= self.share(held, growth)
    }

    /// A call that acks as much as it adds is always allowed, so that a pipeline can drain.
    pub(super) fn allows(self, account: &Account, Demand { added, acked, dropped }: &Demand) -> bool {
        let removed = acked.disk + dropped.disk;
        let growth = if removed > 0 { Growth::Processing } else { Growth::Publish };
        added.disk <= acked.disk || self.has_room(account, added.disk.saturating_sub(removed), growth)
    }

    /// Whether a nack may add `bytes` of error texts. They must leave the room for processing to the moves of
    /// dead letters. Texts in pages are not a part of the backlog, so they may take only a quarter of the
    /// space that they could use.
    pub(super) fn allows_error_texts(self, account: &Account, bytes: u64) -> bool {
        let in_pages = account.retry_pages.saturating_mul(PAGE_BYTES_MAX as u64).min(self.stored);
        in_pages.saturating_add(bytes) < in_pages.saturating_add(self.headroom) / 4
            && self.has_room(account, bytes, Growth::Publish)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_namespace_gets_most_of_a_disk_and_the_next_one_most_of_the_rest() {
        const MIB: u64 = 1 << 20;
        let mut disk = Disk { headroom: 10_000 * MIB, stored: 0, reserve: 64 * MIB };
        let taken = [(); 4].map(|()| {
            let share = disk.share(0, Growth::Publish);
            disk.headroom -= share;
            assert_eq!(disk.share(share, Growth::Publish), share, "using a share does not change it");
            assert!(disk.share(share, Growth::Processing) > share);
            share / MIB
        });
        assert_eq!(taken, [8936, 893, 113, 37]);
    }
}
