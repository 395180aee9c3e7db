//! Letters to others. Some must not leave before the journal has the entries that they speak of.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};

#[derive(Default)]
pub(super) struct OutgoingLetters {
    ready: Vec<Message>,
    unsaved: VecDeque<UnsavedLetter>,
}

struct UnsavedLetter {
    number: u64,
    /// The last entry that they wait for.
    last: u64,
    letters: Vec<Message>,
}

impl OutgoingLetters {
    /// These leave at once.
    pub(super) fn send(&mut self, letters: Vec<Message>) {
        self.ready.extend(letters);
    }

    /// These leave once the journal has the entry `last`.
    pub(super) fn send_after(&mut self, number: u64, last: u64, letters: Vec<Message>) {
        // That this node is there needs no fsync of entries: behind a slow disk, a leader would seem to have no majority.
        let is_answer = |letter: &Message| letter.get_msg_type() == MessageType::MsgHeartbeatResponse;
        let (now, letters): (Vec<_>, _) = letters.into_iter().partition(is_answer);
        self.send(now);
        self.unsaved.push_back(UnsavedLetter { number, last, letters });
    }

    /// The log goes on with another entry at `index`: letters that say that this node has the old one don't leave.
    pub(super) fn take_back(&mut self, index: u64) {
        for unsaved in self.unsaved.iter_mut().filter(|unsaved| unsaved.last >= index) {
            unsaved.letters.clear();
            unsaved.last = index - 1;
        }
    }

    /// The journal has everything up to an entry. What waited for that leaves; its numbers.
    pub(super) fn release(&mut self, durable: u64) -> Vec<u64> {
        let mut numbers = Vec::new();
        while let Some(saved) = self.unsaved.pop_front_if(|unsaved| unsaved.last <= durable) {
            self.ready.extend(saved.letters);
            numbers.push(saved.number);
        }
        numbers
    }

    pub(super) fn take(&mut self) -> std::vec::Drain<'_, Message> {
        self.ready.drain(..)
    }
}
