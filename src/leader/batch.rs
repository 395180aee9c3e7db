//! A batch: the commands of one journal entry, and what came of them.

use bbq_engine::{Effects, Engine, Outcome};
use bbq_store::EntryBuilder;
use bbq_types::{Change, Command, Timestamp};

use super::calls::notice::Notice;
use super::calls::read::DiskRead;
use super::outbox::Outgoing;

/// How much one entry does, in changes to messages: some 5 to 15 ms.
const WORK_MAX: usize = 2048;

/// The stages in which an entry fills, and how much it may have done at the end of each.
#[derive(Clone, Copy)]
#[repr(usize)]
pub(crate) enum Stage {
    /// Work whose time has come.
    Due = WORK_MAX / 2,
    Calls = WORK_MAX,
    DeadLetters = WORK_MAX + WORK_MAX / 2,
    Deliveries = 2 * WORK_MAX,
}

/// The work that each stage may always do, however much earlier stages did. So no stage starves.
const STAGE_MIN: usize = WORK_MAX / 4;

/// The limit on the total work of commands that come in parts. The last one may have any size, such as an `Expire` of 4096 messages.
const PARTS_MAX: usize = 8 * WORK_MAX;

/// Messages that one part of long work gives back or purges, at most: one or two milliseconds.
pub(crate) const PART: u32 = 512;

/// The entry that is being filled. All of its commands share one time.
pub(crate) struct Batch {
    pub(crate) now: Timestamp,
    entry: EntryBuilder,
    /// The work that its commands did, counted in changes to messages.
    work: usize,
    /// The same for those commands that come in parts.
    in_parts: usize,
    /// How much work it may have done at the end of this stage.
    work_max: usize,
    /// Sent once the entry is durable.
    pub(crate) outgoing: Vec<Outgoing>,
    /// Sent once the entry is written.
    pub(crate) early: Vec<Outgoing>,
    /// The broker starts them without waiting for the journal.
    pub(crate) reads: Vec<DiskRead>,
    /// The leader gets them back in a later batch.
    pub(crate) notices: Vec<Notice>,
}

impl Batch {
    pub(crate) fn new(now: Timestamp) -> Self {
        let (outgoing, early) = (Vec::new(), Vec::new());
        Self {
            now,
            entry: EntryBuilder::new(now),
            work: 0,
            work_max: Stage::Due as usize,
            in_parts: 0,
            outgoing,
            early,
            reads: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Puts a command into the entry and lets the engine carry it out.
    pub(crate) fn act(&mut self, engine: &mut Engine, command: Command, effects: &mut Effects) -> Outcome {
        self.entry.push(&command);
        let comes_in_parts = comes_in_parts(&command);
        let outcome = engine.apply(self.now, command, effects);
        let work = 1 + effects.changes.iter().map(weight).sum::<usize>();
        self.work += work;
        self.in_parts += if comes_in_parts { work } else { 0 };
        outcome
    }

    /// The next stage begins.
    pub(crate) fn begin(&mut self, stage: Stage) {
        self.work_max = (stage as usize).max(self.work + STAGE_MIN);
    }

    /// Whether this stage may do more without making others wait for long.
    pub(crate) fn has_room(&self) -> bool {
        self.work < self.work_max
    }

    /// The entry's size so far.
    pub(crate) fn bytes(&self) -> usize {
        self.entry.len_bytes()
    }

    /// Whether there is no command in it.
    pub(crate) fn is_empty(&self) -> bool {
        self.entry.is_empty()
    }

    /// Whether it did no more at once than others can wait for. A call is done as a whole: `limits.batch_items` and
    /// `broker.routed_messages` bound it.
    pub(crate) fn is_bounded(&self) -> bool {
        self.in_parts < PARTS_MAX
    }

    pub(crate) fn into_parts(self) -> (EntryBuilder, Vec<Outgoing>, Vec<Outgoing>) {
        (self.entry, self.outgoing, self.early)
    }
}

/// Whether the broker decides how much such a command does at once.
fn comes_in_parts(command: &Command) -> bool {
    matches!(
        command,
        Command::StartEpoch { .. }
            | Command::ReleaseOldStreams { .. }
            | Command::Release { .. }
            | Command::FireTimers { .. }
            | Command::PurgeTracked { .. }
            | Command::Lease { .. }
            | Command::Expire { .. }
            | Command::Drop { .. }
    )
}

/// How much work a change is. Messages that are stored together cost little each.
fn weight(change: &Change) -> usize {
    match change {
        Change::Stored { messages, .. } => 1 + messages.len() / 8,
        Change::Tracked { .. }
        | Change::Settled { .. }
        | Change::Purged { .. }
        | Change::DeduplicationIdAdded { .. }
        | Change::Deleted { .. } => 1,
    }
}
