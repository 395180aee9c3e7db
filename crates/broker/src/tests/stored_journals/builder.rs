//! Writes a history command by command, without a broker. An engine follows along, so that a command can refer to
//! the leases that earlier ones have granted.

use std::sync::Arc;

use bbq_engine::{Effects, Engine, Queue};
use bbq_store::EntryBuilder;
use bbq_types::{
    ClusterVersion, Command, Consumer, Content, Envelope, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef,
    LeaseTerms, MessageRef, Millis, Publication, QueueId, QueueSettings, Sequence, SessionId, Timestamp,
};

use super::History;

/// The queue with which every history starts.
pub(super) const QUEUE: QueueId = QueueId(0);
pub(super) const LEASE: Millis = Millis::seconds(30);

#[derive(Clone, Copy, Debug)]
pub(super) enum ConsumerKind {
    Receive,
    PlainStream,
    Session(u64),
}

#[derive(Default)]
pub(super) struct Builder {
    engine: Engine,
    now: Timestamp,
    entries: Vec<Vec<u8>>,
    /// The messages that were published to [`QUEUE`], from sequence 1 on.
    published: Vec<Content>,
}

impl Builder {
    pub(super) fn new(settings: QueueSettings) -> Self {
        Self::at_version(ClusterVersion::NEWEST, settings)
    }

    pub(super) fn at_version(version: ClusterVersion, settings: QueueSettings) -> Self {
        let mut builder = Self { now: Timestamp(1_780_000_000_000), ..Self::default() };
        builder.log_all([
            Command::RaiseVersion(version),
            Command::StartEpoch { limit: 1, grace: Millis(0) },
            Command::CreateQueue { name: "q".parse().unwrap(), settings },
        ]);
        builder
    }

    pub(super) fn finish(self, name: &str) -> History {
        History::new(name.to_owned(), self.entries)
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(super) fn queue(&self) -> &Queue {
        self.engine.queue(QUEUE).unwrap()
    }

    pub(super) fn log(&mut self, command: Command) {
        self.log_all([command]);
    }

    /// Logs the commands as one entry.
    pub(super) fn log_all(&mut self, commands: impl IntoIterator<Item = Command>) {
        let mut entry = EntryBuilder::new(self.now);
        for command in commands {
            entry.push(&command);
            self.engine.apply(self.now, command, &mut Effects::default());
        }
        self.entries.push(entry.into_payload().to_vec());
    }

    /// Lets time pass without firing timers.
    pub(super) fn advance(&mut self, time: Millis) {
        self.now = self.now.after(time);
    }

    pub(super) fn publish(&mut self, envelopes: impl IntoIterator<Item = Envelope>) {
        let messages: Vec<_> = envelopes.into_iter().map(|envelope| Content::new(&envelope, b"m")).collect();
        self.published.extend_from_slice(&messages);
        self.log(Command::Publish(Publication { uses_key_lanes: true, ..Publication::to(QUEUE, messages) }));
    }

    /// Enters that a move has taken the next sequence of [`QUEUE`].
    pub(super) fn skip_sequence(&mut self) {
        self.published.push(Content(Default::default()));
    }

    /// The terms of a new stream or call, for use in the next entry.
    pub(super) fn terms(&self, kind: ConsumerKind) -> LeaseTerms {
        let id = LeaseOwnerId(self.entries.len() as u64);
        let (lease_owner, session) = match kind {
            ConsumerKind::Receive => (LeaseOwner::Receive(id), None),
            ConsumerKind::PlainStream => (LeaseOwner::Stream(id), None),
            ConsumerKind::Session(number) => (LeaseOwner::Stream(id), Some(SessionId([number, 0]))),
        };
        let consumer = Arc::new(Consumer { session, ..Consumer::default() });
        LeaseTerms { lease_owner, duration: LEASE, consumer, is_final: false }
    }

    /// Asks for leases, whether or not the messages are available.
    pub(super) fn lease(&mut self, kind: ConsumerKind, sequences: impl IntoIterator<Item = u64>) {
        let candidates = sequences.into_iter().map(|sequence| self.candidate(sequence)).collect();
        self.log(Command::Lease { queue: QUEUE, terms: vec![self.terms(kind)], candidates });
    }

    fn candidate(&self, sequence: u64) -> LeaseCandidate {
        let content = &self.published[usize::try_from(sequence - 1).unwrap()];
        let Envelope { priority, key, fairness_key, .. } = content.envelope().unwrap_or_default();
        let sequence = Sequence(sequence);
        LeaseCandidate { sequence, size: content.size(), terms_index: Some(0), priority, key, fairness_key }
    }

    pub(super) fn message_refs(&self, sequences: impl IntoIterator<Item = u64>) -> Vec<MessageRef> {
        let candidates = sequences.into_iter().map(|sequence| self.candidate(sequence));
        candidates
            .map(|LeaseCandidate { sequence, size, priority, .. }| MessageRef { sequence, size, priority })
            .collect()
    }

    /// The latest receipts of those messages that have one.
    pub(super) fn lease_refs(&self, sequences: impl IntoIterator<Item = u64>) -> Vec<LeaseRef> {
        let lease_ref = |sequence: Sequence| {
            let state = self.queue().delivery_state(sequence).filter(|state| state.attempt.0 > 0)?;
            Some(LeaseRef { sequence, attempt: state.attempt, epoch: state.epoch })
        };
        sequences.into_iter().map(Sequence).filter_map(lease_ref).collect()
    }
}
