//! Notices: consumers and the broker's own readers send them to the broker.

use bbq_types::{LeaseOwnerId, QueueId};
use tokio::sync::oneshot;

use crate::leader::prefetch::read_ahead::Loaded;
use crate::leader::prefetch::sizes::SizesRead;

/// It can't be refused, so it has a channel of its own. Each holder sends one `Left`, and one `Taken` for each time that it got nothing
/// more, at most. A notice may overtake a request, so a request whose asker is gone is skipped.
pub(crate) enum Notice {
    /// A consumer is gone.
    Left(LeaseOwnerId),
    /// The server ended a stream whose consumer may come back.
    Ended(LeaseOwnerId),
    /// A consumer that got nothing more, because too much of it was unsent, has sent something.
    Taken(LeaseOwnerId),
    /// Messages were read from disk.
    Loaded(Loaded),
    /// The messages at the front of a queue were read from disk.
    FrontRead(Loaded),
    /// Dead messages were read from disk.
    DeadRead(Loaded),
    /// Sizes were read from disk.
    Sized(SizesRead),
    /// A queue holds less than before, for those that wait for room.
    Trimmed(QueueId),
    /// End all streams and refuse what comes.
    Drain(oneshot::Sender<()>),
    /// Finish: nothing more will be asked.
    Stop,
}
