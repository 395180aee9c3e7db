//! The audit log: one JSON object per line, in its own file.
//!
//! Invariants: the log never contains a message body or a secret, and never blocks a call. A background
//! thread writes it, and lines are dropped and counted if the disk cannot keep up.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// The number of lines buffered for the writer thread.
const LINES_MAX: usize = 10_000;
/// The maximum number of denied calls logged per second, so that guessing tokens cannot fill the disk.
const DENIED_PER_SECOND_MAX: u64 = 10;

const LINES_LOST_METRIC: &str = "bbq_audit_lines_lost_total";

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

/// A line of the file.
#[derive(Serialize)]
struct AuditLine<'a> {
    #[serde(flatten)]
    entry: AuditEntry<'a>,
    /// The number of denied calls that the rate limit suppressed before this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<u64>,
}

/// The rate limiter state for the current second.
#[derive(Default)]
struct DeniedCallLimiter {
    window_start: Option<Instant>,
    written: u64,
    left_out: u64,
}

/// The audit log's file. This wrapper reports write errors, which `tracing_appender`'s thread would swallow.
struct AuditFile {
    file: File,
    is_failing: bool,
}

impl Write for AuditFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let result = self.file.write_all(line);
        if let Err(error) = &result {
            metrics::counter!(LINES_LOST_METRIC, "reason" => "write").increment(1);
            if !self.is_failing {
                tracing::error!(%error, "cannot write the audit log (audit.file); lines are being lost");
            }
        }
        self.is_failing = result.is_err();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct AuditLog {
    writer: NonBlocking,
    /// The rate limiters for unauthenticated callers, authenticated callers and nodes. They are separate so
    /// that a flood of one kind cannot suppress the lines about another.
    denied_call_limiters: [Mutex<DeniedCallLimiter>; 3],
}

impl AuditLog {
    /// Opens the file, if one is configured. Dropping the guard flushes the buffered lines.
    ///
    /// # Errors
    /// If the file cannot be opened for appending.
    pub fn open(settings: &AuditSettings) -> io::Result<Option<(Self, WorkerGuard)>> {
        let Some(path) = &settings.file else { return Ok(None) };
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {} (audit.file): {error}", path.display()))
        })?;
        let (writer, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(LINES_MAX)
            .finish(AuditFile { file, is_failing: false });
        metrics::counter!(LINES_LOST_METRIC, "reason" => "write").increment(0);
        Ok(Some((Self { writer, denied_call_limiters: Default::default() }, guard)))
    }

    pub fn write(&self, entry: AuditEntry<'_>) {
        self.write_line(entry, None);
    }

    /// Logs a call that failed authentication or authorization, subject to the rate limit.
    pub fn write_denied(&self, entry: AuditEntry<'_>) {
        self.write_limited(entry, &self.denied_call_limiters[usize::from(entry.token.is_some())]);
    }

    /// Logs that another node's connection or join was refused, subject to the rate limit.
    pub fn write_refused_node(&self, entry: AuditEntry<'_>) {
        self.write_limited(entry, &self.denied_call_limiters[2]);
    }

    fn write_limited(&self, entry: AuditEntry<'_>, limiter: &Mutex<DeniedCallLimiter>) {
        let mut limiter = limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let is_window_over =
            limiter.window_start.is_none_or(|window_start| window_start.elapsed().as_secs() > 0);
        if is_window_over {
            (limiter.window_start, limiter.written) = (Some(Instant::now()), 0);
        }
        if limiter.written == DENIED_PER_SECOND_MAX {
            limiter.left_out += 1;
            return;
        }
        limiter.written += 1;
        let left_out = Some(std::mem::take(&mut limiter.left_out)).filter(|&count| count > 0);
        drop(limiter);
        self.write_line(entry, left_out);
    }

    fn write_line(&self, entry: AuditEntry<'_>, left_out: Option<u64>) {
        if let Ok(mut line) = serde_json::to_vec(&AuditLine { entry, left_out }) {
            line.push(b'\n');
            // The writer is lossy, so this never blocks or fails.
            _ = self.writer.clone().write_all(&line);
            metrics::counter!(LINES_LOST_METRIC, "reason" => "slow")
                .absolute(self.writer.error_counter().dropped_lines() as u64);
        }
    }
}

fn rfc3339<S: serde::Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_rfc3339_millis(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn denied_calls_are_rate_limited_and_counted() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("audit.log");
        let (log, guard) = AuditLog::open(&AuditSettings { file: Some(file.clone()) }).unwrap().unwrap();
        let entry = AuditEntry {
            time: SystemTime::UNIX_EPOCH,
            token: None,
            token_id: None,
            certificate: None,
            peer: "a",
            call: "Publish",
            object: None,
            detail: None,
            outcome: "UNAUTHENTICATED",
        };
        for _ in 0..100 {
            log.write_denied(entry);
        }
        log.write_denied(AuditEntry { token: Some("known"), ..entry });
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        log.write_denied(entry);
        drop((log, guard));
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 12);
        assert_eq!(lines[11]["left_out"], 90);
    }
}
