//! The leader never reads the disk. It asks the broker to, and gets a notice with the result.

use bbq_types::{QueueId, Sequence, SubQueueId};

use super::notice::Notice;
use crate::leader::prefetch::read_ahead::{Loaded, Wanted};

pub(crate) enum DiskRead {
    /// `notice` says which part of the leader gets the messages.
    Messages { queue: QueueId, wanted: Wanted, notice: fn(Loaded) -> Notice },
    /// The sizes of the oldest messages, to drop enough of them from a full queue.
    Sizes { sub_queue: SubQueueId, from: Sequence, count: usize },
}
