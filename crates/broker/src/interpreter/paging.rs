//! Pages a script's messages out between its lines, which must change no result.
//!
//! Like the broker, the harness pages messages in before a line that may change them. The other lines, such
//! as publishes, restarts and depths, run while they are paged.

use bbq_engine::Outcome;
use bbq_types::{Command, QueueId, Sequence, Timestamp};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::Script;
use super::store::ScriptStore;

/// The lines that neither read nor change a waiting message.
const PAGED_LINES: [&str; 16] = [
    "queue", "update", "delete", "topic", "bind", "unbind", "join", "sent", "release", "detach", "prune",
    "wait", "restart", "end", "depth", "ended",
];

/// How eagerly a script pages.
#[derive(Debug)]
pub struct Paging {
    /// The percentage of the waiting messages that are paged out after each line.
    percent: u32,
    page_entries_max: usize,
    rng: SmallRng,
}

impl Paging {
    pub fn new(percent: u32, page_entries_max: usize) -> Self {
        Self { percent, page_entries_max, rng: SmallRng::seed_from_u64(percent.into()) }
    }
}

impl<S: ScriptStore> Script<S> {
    /// Applies a command that the results of the lines must not show.
    fn apply_unseen(&mut self, command: Command, messages: usize) {
        let effects = std::mem::take(&mut self.effects);
        assert_eq!(self.apply(command), Outcome::Paged { messages: messages as u64 });
        self.effects = effects;
    }

    pub(super) fn page_out(&mut self) {
        let Some(Paging { percent, page_entries_max, rng }) = &mut self.paging else { return };
        let mut commands: Vec<(QueueId, Vec<Sequence>)> = Vec::new();
        for queue in self.engine.queues() {
            let waiting = queue.tracked().filter(|(_, state)| queue.is_pageable(state));
            let chosen = waiting.map(|(&sequence, _)| sequence).filter(|_| rng.random_ratio(*percent, 100));
            let chosen: Vec<_> = chosen.collect();
            commands.extend(chosen.chunks(*page_entries_max).map(|page| (queue.record().id, page.to_vec())));
        }
        for (queue, sequences) in commands {
            let messages = sequences.len();
            self.apply_unseen(Command::PageOut { queue, sequences }, messages);
        }
    }

    /// Pages in all messages, each page in two parts, unless the line `words` can do without them.
    pub(super) fn page_in_for(&mut self, words: &[&str]) {
        // A purge in steps forgets the deduplication id of a paged message before it removes the message.
        let has_forgotten_ids =
            || self.engine.queues().any(|queue| queue.record().forgotten_ids.ranges().len() > 0);
        match words {
            [verb, ..] if PAGED_LINES.contains(verb) => return,
            ["publish" | "send", ..] if !has_forgotten_ids() => return,
            _ => {}
        }
        let pages =
            self.engine.queues().flat_map(|queue| queue.pages().map(|page| (queue.record().id, page.id)));
        for (queue, id) in pages.collect::<Vec<_>>() {
            let entries = self.store.page(queue, id);
            for remainder in [0, 1] {
                let Some(page) = self.engine.queue(queue).and_then(|queue| queue.page(id)) else { break };
                // At time zero nothing is due, so that only the script's timers make messages ready.
                let command =
                    page.page_in(queue, &entries, Timestamp(0), |it| it.sequence.0 % 2 == remainder);
                let messages = command.entries.len();
                self.apply_unseen(Command::PageIn(command), messages);
            }
        }
    }
}
