//! Forwards raft-rs's `slog` output to `tracing`, with the target `raft`.
//!
//! raft-rs logs every vote and state change at info level, which would flood the log during a network
//! partition. Its info records therefore become debug events, and its debug records become trace events.
//! `log.level = "info,raft=debug"` shows raft-rs's info records. Records are formatted only if their level is
//! enabled.

use std::fmt;

use slog::{KV as _, Level, OwnedKVList, Record};

pub(super) fn to_tracing() -> slog::Logger {
    slog::Logger::root(TracingDrain, slog::o!())
}

struct TracingDrain;

impl slog::Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, context: &OwnedKVList) -> Result<(), slog::Never> {
        let line = RecordDisplay { record, context };
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(target: "raft", "{line}"),
            Level::Warning => tracing::warn!(target: "raft", "{line}"),
            Level::Info => tracing::debug!(target: "raft", "{line}"),
            Level::Debug | Level::Trace => tracing::trace!(target: "raft", "{line}"),
        }
        Ok(())
    }
}

/// Displays a record's message followed by its `key=value` pairs. They cannot be `tracing` fields, whose
/// names must be known at compile time.
struct RecordDisplay<'a> {
    record: &'a Record<'a>,
    context: &'a OwnedKVList,
}

impl fmt::Display for RecordDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_fmt(*self.record.msg())?;
        let mut pairs = PairWriter(f);
        self.record.kv().serialize(self.record, &mut pairs).map_err(|_| fmt::Error)?;
        self.context.serialize(self.record, &mut pairs).map_err(|_| fmt::Error)
    }
}

struct PairWriter<'a>(&'a mut dyn fmt::Write);

impl slog::Serializer for PairWriter<'_> {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, " {key}={value}")?)
    }
}

#[cfg(test)]
mod tests {
    use bbq_store::{Opened, StoreOptions};
    use tracing::Dispatch;
    use tracing::subscriber::NoSubscriber;

    use crate::replica::Replica;
    use crate::{ClusterConfig, Node, RaftNode, RaftOptions};

    /// The log output, up to `level`, while the only node of a cluster elects itself.
    fn election_log(level: tracing::Level) -> String {
        let directory = tempfile::tempdir().unwrap();
        let Opened { journal, store, snapshot, replay, mut events } =
            bbq_store::open(directory.path(), &StoreOptions::default()).unwrap();
        let (mut replica, _) =
            Replica::recover(journal, store, (snapshot, replay), &mut events, None).unwrap();
        let initial_config = ClusterConfig::new(7, vec![Node { id: 1, ..Node::default() }]);
        let options = RaftOptions { id: 1, initial_config, seed: 0, listed_peers: 0 };

        // With a single dispatcher, `tracing` would let another test's thread disable the call site for all.
        let _second_dispatcher = Dispatch::new(NoSubscriber::default());
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(level)
            .with_ansi(false)
            .with_writer(log.reopen().unwrap());
        tracing::subscriber::with_default(subscriber.finish(), || {
            RaftNode::new(options, &mut replica, 0).unwrap();
        });
        std::fs::read_to_string(log.path()).unwrap()
    }

    #[test]
    fn raft_rs_logs_to_tracing_below_the_default_level() {
        assert_eq!(election_log(tracing::Level::INFO), "");
        let log = election_log(tracing::Level::DEBUG);
        let line = log.lines().find(|line| line.contains("DEBUG raft: became leader at term 1"));
        assert!(line.is_some_and(|line| line.contains(" raft_id=1")), "{log}");
    }
}
