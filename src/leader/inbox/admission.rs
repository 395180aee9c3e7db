//! Lets publishes into the next entry, as far as there is room.
//!
//! A publish to a topic with thousands of queues takes tens of milliseconds, and is done as a whole. So it begins when all entries before
//! it are durable: those who wait for one of them are told first. Other publishes wait behind it, to keep their order; that is one fsync.

use bbq_store::DiskRoom;

use super::Entrance;
use crate::leader::batch::Batch;
use crate::leader::calls::publish_call::{Address, PublishCall, Target};
use crate::leader::core::Core;
use crate::leader::publish::publishing::Publishing;
use crate::leader::publish::routes::copies;
use crate::limits::CallerName;
use crate::limits::MemtableUsage;

/// A publish that stores more copies than this is large.
const SMALL_MAX: u64 = 4096;

/// A large publish that waits.
struct Large {
    caller: CallerName,
    call: PublishCall,
    /// The entry that has to be durable.
    after: u64,
}

/// Makes publishes wait before they enter the inbox.
#[derive(Default)]
pub(crate) struct Admission {
    large: Option<Large>,
    pub(crate) unsaved: MemtableUsage,
}

impl Admission {
    /// Whether no large publish waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.large.is_none()
    }

    /// Whether a call waits that may come in.
    pub(crate) fn has_calls(&self, entrance: &Entrance, core: &Core, publishing: &Publishing) -> bool {
        entrance.has_next(|caller| self.large.is_none() && self.admits(core, publishing, caller))
    }

    /// The next publish that may go into this entry.
    pub(crate) fn next(
        &mut self,
        entrance: &Entrance,
        (core, publishing): (&Core, &Publishing),
        batch: &Batch,
    ) -> Option<(CallerName, PublishCall)> {
        let durable = core.replica.journal.committed();
        if self.large.is_some() {
            let large = self.large.take_if(|large| large.after <= durable)?;
            return Some((large.caller, large.call));
        }
        let (caller, call) = entrance.next_publish(|caller| self.admits(core, publishing, caller))?;
        let after = core.replica.last().index + u64::from(!batch.is_empty());
        if after > durable && is_large(core, &call) {
            self.large = Some(Large { caller, call, after });
            return None;
        }
        Some((caller, call))
    }

    /// Whether what a caller publishes may come in. Once the store has much to write, a caller has to wait that published more of
    /// it than is left free.
    fn admits(&self, core: &Core, publishing: &Publishing, caller: &CallerName) -> bool {
        let limit = core.replica.store.options().memtable_publish_bytes_max;
        let free = limit.saturating_sub(core.replica.store.overlay_bytes());
        let much = free < limit / 2;
        publishing.waiting() < core.settings.inbox_calls
            && free > 0
            && core.replica.store.disk_room() != DiskRoom::Unknown
            && (!much || self.unsaved.held_by(caller) <= free)
    }
}

fn is_large(core: &Core, call: &PublishCall) -> bool {
    let most = |Address { target, count, .. }: &Address| match target {
        Target::Queue(_) => u64::from(*count),
        Target::Topic(topic, _) => {
            let bindings = core.replica.engine.topic(topic).map_or(0, |topic| topic.bindings().len());
            bindings as u64 * u64::from(*count)
        }
    };
    // Most publishes need no look at where they go.
    call.addresses.iter().map(most).sum::<u64>() > SMALL_MAX
        && copies(core, call)
            .is_ok_and(|copies| copies.iter().map(|copies| u64::from(copies.count)).sum::<u64>() > SMALL_MAX)
}
