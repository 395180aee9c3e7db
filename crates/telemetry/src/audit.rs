//! The audit log: one JSON object per line, in its own file.
//!
//! Invariants:
//! - The log never contains a message body or a secret, and never blocks a call.
//! - Refused callers cause a bounded number of lines per second, and cannot crowd out other lines.
//! - Every line that is not written is counted: in a metric, and in a `LeftOut` line if the file is writable.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use bbq_os::files::{self, Content, Origin};
use serde::{Deserialize, Serialize};

use super::lines::{FlushGuard, LineQueue, Priority, Sink};

/// The maximum number of lines per second for each rate-limited [`Class`], so that guessing tokens cannot
/// fill the disk.
const REFUSALS_PER_SECOND_MAX: u64 = 10;

const LINES_LOST_METRIC: &str = "bbq_audit_lines_lost_total";
const LINES_SUPPRESSED_METRIC: &str = "bbq_audit_lines_suppressed_total";

/// The `[audit]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditSettings {
    /// The file to append to. Unset, the default, disables the audit log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
}

/// One audited call.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct AuditEntry<'a> {
    /// When the call ended.
    #[serde(serialize_with = "rfc3339")]
    pub time: SystemTime,
    /// The caller's token name, if authentication succeeded.
    pub token: Option<&'a str>,
    pub token_id: Option<&'a str>,
    /// The first of the names listed in the caller's client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<&'a str>,
    /// The caller's address.
    pub peer: &'a str,
    pub call: &'a str,
    /// The queue, topic, token or node that the call acted on.
    pub object: Option<&'a str>,
    /// Extra information, such as the grants of a new token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<&'a str>,
    /// The name of the gRPC status code.
    pub outcome: &'a str,
}

impl<'a> AuditEntry<'a> {
    /// An entry without a caller, an object or a detail.
    #[must_use]
    pub fn new(time: SystemTime, call: &'a str, outcome: &'a str) -> Self {
        let token = None;
        let token_id = None;
        let certificate = None;
        let object = None;
        let detail = None;
        Self { time, token, token_id, certificate, peer: "", call, object, detail, outcome }
    }
}

/// The kind of a line. The last three have a rate limit each, so that a flood of one cannot hide another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A change, or a copy of all data.
    Change,
    /// A call that only reads. If the disk cannot keep up, these lines are lost before those of changes.
    Read,
    /// A call without a valid token.
    Unauthenticated,
    /// An authenticated call that was refused.
    Denied,
    /// Another node's connection or join that was refused.
    RefusedNode,
}

/// A line of the file.
#[derive(Serialize)]
struct AuditLine<'a> {
    #[serde(flatten)]
    entry: AuditEntry<'a>,
    /// The number of lines that this one stands for.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<u64>,
}

impl AuditLine<'_> {
    fn encode(&self) -> Vec<u8> {
        let mut line = serde_json::to_vec(self).unwrap_or_default();
        line.push(b'\n');
        line
    }
}

/// Counts of the current second.
#[derive(Default)]
struct Counts {
    unauthenticated: AtomicU64,
    denied: AtomicU64,
    refused_nodes: AtomicU64,
    /// The lines that did not fit into the queue.
    lost: AtomicU64,
}

struct AuditFile {
    file: File,
    is_failing: bool,
    clock: fn() -> SystemTime,
    counts: Arc<Counts>,
}

impl Sink for AuditFile {
    fn write(&mut self, line: &[u8]) {
        let result = self.file.write_all(line);
        if let Err(error) = &result {
            metrics::counter!(LINES_LOST_METRIC, "reason" => "write").increment(1);
            if !self.is_failing {
                tracing::error!(%error, "cannot write the audit log (audit.file); lines are being lost");
            }
        }
        self.is_failing = result.is_err();
    }

    /// Starts the next second of the rate limits, and records what the last one has left out.
    fn tick(&mut self) {
        let Counts { unauthenticated, denied, refused_nodes, lost } = &*self.counts;
        let beyond = |count: &AtomicU64, limit| count.swap(0, Ordering::Relaxed).saturating_sub(limit);
        let left_out = [
            ("calls without a valid token", beyond(unauthenticated, REFUSALS_PER_SECOND_MAX)),
            ("refused calls with a valid token", beyond(denied, REFUSALS_PER_SECOND_MAX)),
            ("refused nodes", beyond(refused_nodes, REFUSALS_PER_SECOND_MAX)),
            ("lines that were lost because the disk was too slow", beyond(lost, 0)),
        ];
        for (detail, count) in left_out.into_iter().filter(|(_, count)| *count > 0) {
            let entry = AuditEntry::new((self.clock)(), "LeftOut", "SUPPRESSED");
            let entry = AuditEntry { detail: Some(detail), ..entry };
            self.write(&AuditLine { entry, left_out: Some(count) }.encode());
        }
    }
}

pub struct AuditLog {
    queue: LineQueue,
    clock: fn() -> SystemTime,
    counts: Arc<Counts>,
}

impl AuditLog {
    /// Opens the file, if one is configured. Dropping the guard flushes the buffered lines.
    ///
    /// # Errors
    /// If the file cannot be opened for appending, or another user could write it.
    pub fn open(
        settings: &AuditSettings,
        clock: fn() -> SystemTime,
    ) -> io::Result<Option<(Self, FlushGuard)>> {
        let Some(path) = &settings.file else { return Ok(None) };
        let verified = files::verify(path, Origin::Explicit, Content::Settings).map_err(io::Error::other);
        let file =
            verified.and_then(|()| OpenOptions::new().append(true).create(true).mode(0o600).open(path));
        let file = file.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {} (audit.file): {error}", path.display()))
        })?;
        let counts = Arc::<Counts>::default();
        let file = AuditFile { file, is_failing: false, clock, counts: Arc::clone(&counts) };
        let (queue, guard) = LineQueue::start("bbq-audit", file)?;
        metrics::counter!(LINES_LOST_METRIC, "reason" => "write").increment(0);
        metrics::counter!(LINES_LOST_METRIC, "reason" => "slow").increment(0);
        metrics::counter!(LINES_SUPPRESSED_METRIC).increment(0);
        Ok(Some((Self { queue, clock, counts }, guard)))
    }

    /// The time for an entry.
    #[must_use]
    pub fn now(&self) -> SystemTime {
        (self.clock)()
    }

    /// Queues a line, subject to the rate limit of its class.
    pub fn write(&self, class: Class, entry: AuditEntry<'_>) {
        let (priority, rate) = match class {
            Class::Change => (Priority::High, None),
            Class::Read => (Priority::Normal, None),
            Class::Unauthenticated => (Priority::Low, Some(&self.counts.unauthenticated)),
            Class::Denied => (Priority::Low, Some(&self.counts.denied)),
            Class::RefusedNode => (Priority::Low, Some(&self.counts.refused_nodes)),
        };
        if rate.is_some_and(|count| count.fetch_add(1, Ordering::Relaxed) >= REFUSALS_PER_SECOND_MAX) {
            metrics::counter!(LINES_SUPPRESSED_METRIC).increment(1);
        } else if !self.queue.push(priority, &AuditLine { entry, left_out: None }.encode()) {
            self.counts.lost.fetch_add(1, Ordering::Relaxed);
            metrics::counter!(LINES_LOST_METRIC, "reason" => "slow").increment(1);
        }
    }
}

fn rfc3339<S: serde::Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_rfc3339_millis(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_calls_are_rate_limited_by_class_and_counted() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.log");
        let started = tokio::time::Instant::now();
        let (log, guard) =
            AuditLog::open(&AuditSettings { file: Some(file.clone()) }, || SystemTime::UNIX_EPOCH)
                .unwrap()
                .unwrap();
        let entry = |call| AuditEntry::new(SystemTime::UNIX_EPOCH, call, "any");
        for _ in 0..1000 {
            log.write(Class::Unauthenticated, entry("unauthenticated"));
            log.write(Class::Change, entry("change"));
        }
        log.write(Class::Denied, entry("known"));
        drop(guard);
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let count = |call: &str| lines.iter().filter(|line| line["call"] == call).count() as u64;
        let left_out: u64 = lines.iter().filter_map(|line| line["left_out"].as_u64()).sum();
        assert_eq!([count("unauthenticated") + left_out, count("change"), count("known")], [1000, 1000, 1]);
        assert!(count("unauthenticated") <= REFUSALS_PER_SECOND_MAX * (started.elapsed().as_secs() + 1));
    }
}
