//! The lines that remove or move messages: overflow, expiry, deletion, dead-lettering and redrive.
//!
//! They select their messages from what the script has published, and check that the engine accepts them.

use bbq_engine::{Outcome, Queue};
use bbq_types::{
    Command, Content, DeliveryStatus, Envelope, MessageRef, MoveEntry, MoveKind, MoveTarget, Priority,
    QueueId, Sequence, SubQueue,
};

use super::store::ScriptStore;
use super::syntax::{Published, list};
use super::{Reply, Script, required};

impl<S: ScriptStore> Script<S> {
    pub(super) fn reason(&mut self, message: &str) -> Reply {
        let (queue, sequence) = self.names.message(message);
        let delivery_state = self.engine.queue(queue).and_then(|queue| queue.delivery_state(sequence));
        match delivery_state.map(|delivery_state| &delivery_state.status) {
            Some(DeliveryStatus::Dead { reason }) => required(reason.to_string()),
            Some(_) | None => required("none"),
        }
    }

    /// Moves the dead messages to the dead-letter queue.
    pub(super) fn dead_letter(&mut self, name: &str) -> Reply {
        let id = self.names.queue(name);
        let target = self.engine.queue(id).and_then(|queue| {
            let target = queue.settings().dead_letter_queue.clone()?;
            Some(self.engine.queue_by_name(&target)?.record().id)
        });
        let Some(target) = target else { return required("no-target") };
        let dead: Vec<_> = self.engine.queue(id).into_iter().flat_map(Queue::dead).collect();
        let moves = dead.into_iter().map(|sequence| (sequence, Some(target))).collect();
        self.move_messages(id, name, MoveKind::Dead, moves)
    }

    /// Moves the first `count` dead letters back to their source, optionally only those from `of`.
    pub(super) fn redrive(&mut self, name: &str, count: &str, of: Option<&str>) -> Reply {
        let id = self.names.queue(name);
        let count = count.parse::<usize>().expect("how many");
        if self.engine.queue(id).is_none() {
            return required("no-queue");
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
        self.move_messages(id, name, MoveKind::Ready, moves)
    }

    /// Moves the selected dead letters back to their source.
    pub(super) fn redrive_selected(&mut self, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(name);
        if self.engine.queue(id).is_none() {
            return required("no-queue");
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
        self.move_messages(id, name, MoveKind::Selected, moves)
    }

    /// Deletes those of the selected messages that still exist.
    pub(super) fn delete_messages(&mut self, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(name);
        let exists = |sequence: &Sequence| {
            let sub_queue = self.names.published_as(id, *sequence).map(|message| message.sub_queue);
            self.engine.queue(id).is_some_and(|queue| {
                queue.delivery_state(*sequence).is_some()
                    || queue.is_blocked(*sequence)
                    || sub_queue.is_some_and(|sub_queue| queue.is_untracked(sub_queue, *sequence))
            })
        };
        let sequences: Vec<_> = words.iter().map(|word| self.names.message(word).1).filter(exists).collect();
        let candidates = self.message_refs(id, &sequences);
        self.apply_and_reply(Command::DeleteMessages { queue: id, candidates })
    }

    fn move_messages(
        &mut self,
        id: QueueId,
        name: &str,
        kind: MoveKind,
        moves: Vec<(Sequence, Option<QueueId>)>,
    ) -> Reply {
        let mut moved = Vec::new();
        let mut labels = Vec::new();
        for (sequence, target) in moves {
            self.check_stored(id, sequence);
            let size = self.names.size(id, sequence);
            let priority =
                self.names.published_as(id, sequence).expect("it was published").sub_queue.priority();
            let original = &self.names.published_as(id, sequence).expect("it was published").content;
            let envelope = original.envelope().unwrap_or_default();
            // A moved message loses its own time to live. Pad it, so that its size stays the same.
            let key = envelope.key;
            let envelope = Envelope { time_to_live: None, ..envelope };
            let padding = original.0.len() - Content::new(&envelope, &[]).0.len();
            let content = Content::new(&envelope, &vec![b'.'; padding]);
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
                let message = Published { label, at: self.now, content, sub_queue, source };
                self.names.published(target, arrival, message);
            }
            moved.push(MoveEntry { sequence, size, priority, key, target: to });
        }
        match self.apply(Command::Move { queue: id, kind, messages: moved }) {
            Outcome::Moved { messages } => {
                assert_eq!(messages, labels.len() as u64, "the engine skipped a message");
                required(list(labels))
            }
            Outcome::NoQueue => required("no-queue"),
            other => panic!("a move gave {other:?}"),
        }
    }

    /// Drops the named messages or, given a number, that many from the front.
    pub(super) fn drop_messages(&mut self, queue: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(queue);
        let sequences: Vec<_> = match words[0].parse() {
            Ok(count) => self.ready_of(id).into_iter().take(count).collect(),
            Err(_) => words.iter().map(|word| self.names.message(word).1).collect(),
        };
        let candidates = self.message_refs(id, &sequences);
        self.apply_and_reply(Command::Drop { queue: id, candidates })
    }

    /// Expires the leading requeued and the leading untracked messages of each priority.
    pub(super) fn expire(&mut self, name: &str) -> Reply {
        let id = self.names.queue(name);
        self.effects = Default::default();
        let Some(queue) = self.engine.queue(id) else { return required("no-queue") };
        let is_expired = |sequence: &Sequence| {
            let message = self.names.published_as(id, *sequence).expect("it was published");
            let message_ttl = message.content.envelope().and_then(|envelope| envelope.time_to_live);
            queue.settings().expires_at(message.at, message_ttl).is_some_and(|at| at <= self.now)
        };
        assert!(queue.may_expire() || !self.ready_of(id).iter().any(is_expired), "`may_expire` is wrong");
        let mut expired = Vec::new();
        for priority in Priority::descending() {
            let sub_queue = SubQueue::of(priority);
            let untracked = self.names.published_from(id, queue.sub_queue(priority).cursor).filter(
                |&(sequence, message)| {
                    message.sub_queue == sub_queue && queue.is_untracked(sub_queue, sequence)
                },
            );
            expired.extend(queue.tracked_ready_of(priority).take_while(is_expired));
            expired.extend(untracked.map(|(sequence, _)| sequence).take_while(is_expired));
        }
        let candidates = self.message_refs(id, &expired);
        let outcome = self.apply(Command::Expire { queue: id, candidates });
        assert_eq!(outcome, Outcome::Expired { messages: expired.len() as u64 });
        required(list(expired.into_iter().map(|sequence| self.names.label(id, sequence))))
    }

    /// Expires the named messages, whatever their time to live. Untracked ones must be at the front.
    pub(super) fn expire_named(&mut self, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(name);
        let sequences: Vec<_> = words.iter().map(|word| self.names.message(word).1).collect();
        let candidates = self.message_refs(id, &sequences);
        match self.apply(Command::Expire { queue: id, candidates }) {
            Outcome::Expired { messages } => required(format!("{messages} gone")),
            other => panic!("an expiry gave {other:?}"),
        }
    }

    fn message_refs(&mut self, id: QueueId, sequences: &[Sequence]) -> Vec<MessageRef> {
        let message_ref = |&sequence: &Sequence| {
            self.check_stored(id, sequence);
            let message = self.names.published_as(id, sequence).expect("it was published");
            MessageRef { sequence, size: message.content.size(), priority: message.sub_queue.priority() }
        };
        sequences.iter().map(message_ref).collect()
    }
}
