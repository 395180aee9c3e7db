//! Dead letters: they move to the dead-letter queue, and a redrive brings them back.

use bbq_engine::{Outcome, Queue};
use bbq_types::{Command, DeliveryStatus, MessageRef, MoveEntry, MoveKind, MoveTarget, QueueId, Sequence};

use super::{Keep, Published, Reply, Script, fact, list};

impl<K: Keep> Script<K> {
    pub(super) fn why(&mut self, message: &str) -> Reply {
        let (queue, sequence) = self.names.message(message);
        let delivery_state = self.engine.queue(queue).and_then(|queue| queue.delivery_state(sequence));
        match delivery_state.map(|delivery_state| &delivery_state.status) {
            Some(DeliveryStatus::Dead { reason }) => fact(reason.to_string()),
            Some(_) | None => fact("none"),
        }
    }

    /// Moves dead messages to the dead-letter queue, as the broker does.
    pub(super) fn bury(&mut self, name: &str) -> Reply {
        let id = self.names.queue(name);
        let target = self.engine.queue(id).and_then(|queue| {
            let target = queue.settings().dead_letter_queue.clone()?;
            Some(self.engine.queue_by_name(&target)?.record().id)
        });
        let Some(target) = target else { return fact("no-target") };
        let dead: Vec<_> = self.engine.queue(id).into_iter().flat_map(Queue::dead).collect();
        let moves = dead.into_iter().map(|sequence| (sequence, Some(target))).collect();
        self.relocate(id, name, MoveKind::Dead, moves)
    }

    /// Redrives dead letters, as the service does.
    pub(super) fn redrive(&mut self, name: &str, count: &str, of: Option<&str>) -> Reply {
        let (id, count) = (self.names.queue(name), count.parse::<usize>().expect("how many"));
        if self.engine.queue(id).is_none() {
            return fact("no-queue");
        }
        let mut moves: Vec<(Sequence, Option<QueueId>)> = Vec::new();
        for sequence in self.ready_of(id) {
            if moves.iter().filter(|(_, to)| to.is_some()).count() == count {
                break;
            }
            let source = self.names.published_as(id, sequence).and_then(|message| message.source.clone());
            let source = source.filter(|source| of.is_none_or(|of| source == of));
            let target =
                source.and_then(|source| self.engine.queue_by_name(&source.parse().expect("a name")));
            moves.push((sequence, target.map(|target| target.record().id).filter(|&target| target != id)));
        }
        self.relocate(id, name, MoveKind::Ready, moves)
    }

    /// The same for those that somebody chose.
    pub(super) fn retrieve(&mut self, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(name);
        if self.engine.queue(id).is_none() {
            return fact("no-queue");
        }
        let ready = self.ready_of(id);
        let mut moves = Vec::new();
        for sequence in words.iter().map(|word| self.names.message(word).1).filter(|it| ready.contains(it)) {
            let source = self.names.published_as(id, sequence).and_then(|message| message.source.clone());
            let target =
                source.and_then(|source| self.engine.queue_by_name(&source.parse().expect("a name")));
            let target = target.map(|target| target.record().id).filter(|&target| target != id);
            moves.extend(target.map(|target| (sequence, Some(target))));
        }
        self.relocate(id, name, MoveKind::Selected, moves)
    }

    /// Deletes the chosen messages, as far as the broker would find them.
    pub(super) fn discard(&mut self, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(name);
        let is_there = |sequence: &Sequence| {
            let sub_queue = self.names.published_as(id, *sequence).map(|message| message.sub_queue);
            self.engine.queue(id).is_some_and(|queue| {
                queue.delivery_state(*sequence).is_some()
                    || queue.is_blocked(*sequence)
                    || sub_queue.is_some_and(|sub_queue| queue.is_untracked(sub_queue, *sequence))
            })
        };
        let sequences: Vec<_> =
            words.iter().map(|word| self.names.message(word).1).filter(is_there).collect();
        let candidates = sequences.into_iter().map(|sequence| {
            self.read(id, sequence);
            let size = self.names.size(id, sequence);
            let priority =
                self.names.published_as(id, sequence).expect("it was published").sub_queue.priority();
            MessageRef { sequence, size, priority }
        });
        let candidates = candidates.collect();
        self.tell(Command::DeleteMessages { queue: id, candidates })
    }

    fn relocate(
        &mut self,
        id: QueueId,
        name: &str,
        which: MoveKind,
        moves: Vec<(Sequence, Option<QueueId>)>,
    ) -> Reply {
        let mut moved = Vec::new();
        let mut labels = Vec::new();
        for (sequence, target) in moves {
            self.read(id, sequence);
            let size = self.names.size(id, sequence);
            let priority =
                self.names.published_as(id, sequence).expect("it was published").sub_queue.priority();
            let key = self.names.published_as(id, sequence).expect("it was published").key;
            let content = self.names.published_as(id, sequence).expect("it was published").content.clone();
            let to = target.map(|queue| MoveTarget { queue, content: content.clone() });
            if let Some(target) = target {
                let before = moved
                    .iter()
                    .filter(|moved: &&MoveEntry| moved.target.as_ref().is_some_and(|to| to.queue == target));
                let arrival = self.engine.queue(target).expect("the target is there").next_sequence();
                let arrival = arrival.plus(before.count() as u64);
                let label = format!("{}'", self.names.label(id, sequence));
                labels.push(label.clone());
                let sub_queue =
                    self.engine.queue(target).expect("the target is there").sub_queue_for(priority);
                let source = Some(name.to_owned());
                let message = Published { label, at: self.now, content, sub_queue, key, source };
                self.names.published(target, arrival, message);
            }
            moved.push(MoveEntry { sequence, size, priority, key, target: to });
        }
        match self.apply(Command::Move { queue: id, kind: which, messages: moved }) {
            Outcome::Moved { messages } => {
                assert_eq!(messages, labels.len() as u64, "what is there can be moved");
                fact(list(labels))
            }
            Outcome::NoQueue => fact("no-queue"),
            other => panic!("a move gave {other:?}"),
        }
    }
}
