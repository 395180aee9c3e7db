//! The second of two faults at once. It lasts from before the first one until after it, and takes no vote away, so
//! the cluster must get through the first as it would without it.

use std::time::Duration;

use bbq_harness::cluster::files::{self, Extent};
use bbq_harness::eventually;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::faults::{ClusterFault, Round};

/// A fault of the node at an index.
#[derive(Clone, Copy, Debug)]
pub enum SecondFault {
    /// Its clock is off by this many seconds.
    WrongClock(usize, i64),
    BadBody(usize, Extent),
    SlowDisk(usize),
    /// Only where a majority can still write.
    NearlyFullDisk(usize),
}

impl Round<'_> {
    /// Draws a fault that can go with `first`, and injects it. A slow disk delays each sync by `sync_delay`.
    pub async fn begin_second_fault(
        &mut self,
        first: ClusterFault,
        sync_delay: Duration,
    ) -> Option<SecondFault> {
        use ClusterFault as First;
        let size = self.machines.indexes().end;
        let other = (self.node + self.rng.random_range(1..size)) % size;
        let has_disks = !self.machines.disks.is_empty();
        let only_stops_the_node =
            matches!(first, First::Paused | First::Isolated | First::InboundDropped | First::OutboundDropped);
        let takes_out_one = only_stops_the_node
            || matches!(first, First::SlowDisk | First::HungDisk | First::FailingSync | First::FullDisk);
        let full = if first == First::ClockJumped || first == First::AllKilled || takes_out_one && size == 5 {
            Some(other)
        } else {
            (only_stops_the_node || first == First::Killed).then_some(self.node)
        };
        let full = full.filter(|_| has_disks).map(SecondFault::NearlyFullDisk);
        let extent = *[Extent::Bit, Extent::Sector, Extent::BeyondParity].choose(self.rng).unwrap();
        let offset = *[-86_400, -3600, 3600, 86_400].choose(self.rng).unwrap();
        let candidates = [
            (first != First::ClockJumped).then_some(SecondFault::WrongClock(other, offset)),
            (first != First::BadBody).then_some(SecondFault::BadBody(other, extent)),
            (has_disks && first != First::PowerCut).then_some(SecondFault::SlowDisk(other)),
            // Fewer faults can go with this one, so it is drawn more often among them.
            full,
            full,
            full,
        ];
        let fault = *candidates.into_iter().flatten().collect::<Vec<_>>().choose(self.rng)?;
        match fault {
            SecondFault::WrongClock(index, seconds) => self.machines.set_clock_offset(index, seconds),
            SecondFault::BadBody(index, extent) => {
                self.ledger.publish(&self.machines.admin(), 1, 50).await;
                let bodies = self.machines.data(index).join("bodies");
                let flip = async || files::damage_content(&bodies, self.ledger.newest_body(), extent);
                eventually("a checkpoint has the body", flip).await;
            }
            SecondFault::SlowDisk(index) => self.machines.disks[index].slow(sync_delay),
            SecondFault::NearlyFullDisk(index) => self.machines.disks[index].disk().is_nearly_full = true,
        }
        Some(fault)
    }

    pub async fn end_second_fault(&mut self, fault: SecondFault) {
        match fault {
            SecondFault::WrongClock(index, _) => self.machines.set_clock_offset(index, 0),
            // Bad bodies must not pile up on all nodes, so have the node read its own.
            SecondFault::BadBody(index, _) => self.ledger.assert_holds_on(self.machines, index).await,
            SecondFault::SlowDisk(index) => self.machines.disks[index].slow(Duration::ZERO),
            SecondFault::NearlyFullDisk(index) => self.machines.disks[index].disk().is_nearly_full = false,
        }
    }
}
