//! The audit log: who did what. One JSON object a line, in a file of its own.
//!
//! A thread writes it. If the disk is slower than the calls, lines are dropped, and the server goes on. It never holds a body or a secret.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Lines that wait to be written.
const LINES_MAX: usize = 10_000;
/// Refused calls that are written each second. Whoever guesses tokens must not fill the disk.
const REFUSED_MAX: u64 = 10;

const LOST: &str = "bbq_audit_lines_lost_total";

/// The `[audit]` section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditSettings {
    /// Where it is written; without a file, nowhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<PathBuf>,
}

/// A call, as the log tells it.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct AuditEntry<'a> {
    /// When it ended.
    #[serde(serialize_with = "rfc3339")]
    pub time: SystemTime,
    /// The name of the caller's token, if it was good.
    pub token: Option<&'a str>,
    pub token_id: Option<&'a str>,
    /// The first name in the caller's client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<&'a str>,
    /// The caller's address.
    pub peer: &'a str,
    pub call: &'a str,
    /// The queue, topic, token or node that the action was about.
    pub object: Option<&'a str>,
    /// More about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<&'a str>,
    /// How it ended, as gRPC names it.
    pub outcome: &'a str,
}

/// A line of the file.
#[derive(Serialize)]
struct AuditLine<'a> {
    #[serde(flatten)]
    entry: AuditEntry<'a>,
    /// Refused calls before this one that were left out, because they were too many.
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<u64>,
}

/// The refused calls of the current second.
#[derive(Default)]
struct RefusedCalls {
    since: Option<Instant>,
    written: u64,
    left_out: u64,
}

/// Tells of failed writes, which the writer's thread would keep to itself.
struct AuditFile {
    file: File,
    is_failing: bool,
}

impl Write for AuditFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let written = self.file.write_all(line);
        if let Err(error) = &written {
            metrics::counter!(LOST, "reason" => "write").increment(1);
            if !self.is_failing {
                tracing::error!(%error, "the audit log can't be written, and loses lines (audit.file)");
            }
        }
        self.is_failing = written.is_err();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub struct AuditLog {
    writer: NonBlocking,
    /// Of strangers, and of callers with a token: the first must not hide the second.
    refused: [Mutex<RefusedCalls>; 2],
}

impl AuditLog {
    /// Opens the file, if there is to be one. Dropping the guard writes what still waits.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn open(settings: &AuditSettings) -> io::Result<Option<(Self, WorkerGuard)>> {
        let Some(path) = &settings.file else { return Ok(None) };
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            io::Error::new(error.kind(), format!("{} can't be written (audit.file): {error}", path.display()))
        })?;
        let (writer, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(LINES_MAX)
            .finish(AuditFile { file, is_failing: false });
        metrics::counter!(LOST, "reason" => "write").increment(0);
        Ok(Some((Self { writer, refused: Default::default() }, guard)))
    }

    /// Writes a call.
    pub fn write(&self, entry: AuditEntry<'_>) {
        self.write_line(entry, None);
    }

    /// Writes a call that was refused, unless there are too many of them.
    pub fn write_refused(&self, entry: AuditEntry<'_>) {
        let mut refused =
            self.refused[usize::from(entry.token.is_some())].lock().unwrap_or_else(PoisonError::into_inner);
        let is_over = refused.since.is_none_or(|since| since.elapsed().as_secs() > 0);
        if is_over {
            (refused.since, refused.written) = (Some(Instant::now()), 0);
        }
        if refused.written == REFUSED_MAX {
            refused.left_out += 1;
            return;
        }
        refused.written += 1;
        let left_out = Some(std::mem::take(&mut refused.left_out)).filter(|&count| count > 0);
        drop(refused);
        self.write_line(entry, left_out);
    }

    fn write_line(&self, entry: AuditEntry<'_>, left_out: Option<u64>) {
        if let Ok(mut line) = serde_json::to_vec(&AuditLine { entry, left_out }) {
            line.push(b'\n');
            // It takes the line, or drops it.
            _ = self.writer.clone().write_all(&line);
            metrics::counter!(LOST, "reason" => "slow")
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
    async fn a_flood_of_refusals_is_counted_and_not_written() {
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
            log.write_refused(entry);
        }
        log.write_refused(AuditEntry { token: Some("known"), ..entry });
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        log.write_refused(entry);
        drop((log, guard));
        let text = std::fs::read_to_string(file).unwrap();
        let lines: Vec<serde_json::Value> =
            text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 12);
        assert_eq!(lines[11]["left_out"], 90);
    }
}
