//! How the scrub's checks read: at a limited rate, past the page cache, and until a [`ScrubError`] ends them.
//!
//! Invariant: every pause ends as soon as the store closes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use bbq_os::platform;
use tokio::sync::mpsc::UnboundedSender;

use crate::error::{OpenError, ReadError, is_media_error};
use crate::event::StoreEvent;

/// The rest after a pass is this many times as long as the pass, within the two limits below.
const REST_FACTOR: u64 = 20;
const REST_MIN: Duration = Duration::from_secs(30);
const REST_MAX: Duration = Duration::from_secs(6 * 3600);
/// The scrub pauses after reading this many bytes.
pub(super) const STEP_BYTES: u64 = 1 << 20;
/// How long a write in progress gets to finish before a file that is overwritten in place is read again.
const RECHECK_DELAY: Duration = Duration::from_secs(2);

/// Why a check ended early.
#[derive(Debug)]
pub(crate) enum ScrubError {
    Damaged(String),
    /// Only single values are damaged, and they are marked for repair. This describes the first.
    BadValue(String),
    /// A file could not be read for another reason, such as a lack of file descriptors.
    Failed(String),
    /// The store is closing.
    Stopped,
}

impl ScrubError {
    pub(crate) fn damaged(file: &Path, offset: u64, reason: impl Into<String>) -> Self {
        OpenError::Corrupt { file: file.to_owned(), offset, reason: reason.into() }.into()
    }
}

impl From<ReadError> for ScrubError {
    fn from(error: ReadError) -> Self {
        if error.is_damage() { Self::Damaged(error.to_string()) } else { Self::Failed(error.to_string()) }
    }
}

impl From<OpenError> for ScrubError {
    fn from(error: OpenError) -> Self {
        match &error {
            OpenError::Io { path, error: cause, .. } => {
                let reason = match cause.kind() {
                    io::ErrorKind::NotFound => "the file is missing",
                    io::ErrorKind::UnexpectedEof => "the file is truncated",
                    _ if is_media_error(cause) => "the disk cannot read it",
                    _ => return Self::Failed(error.to_string()),
                };
                Self::Damaged(format!("{} is damaged: {reason}", path.display()))
            }
            _ if error.is_damage() => Self::Damaged(error.to_string()),
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Limits the rate of reading and reports the progress. Never pause while holding the state database: a
/// compaction waits for its readers.
pub(crate) struct Pacer {
    /// Not zero.
    bytes_per_second: u64,
    stop: mpsc::Receiver<()>,
    pub(super) events: UnboundedSender<StoreEvent>,
    /// The bytes read since the last pause.
    pub(super) step_bytes: u64,
    pass_bytes: u64,
}

impl Pacer {
    /// Once the returned sender is dropped, every pause fails with `ScrubError::Stopped`.
    pub(crate) fn new(
        bytes_per_second: u64,
        events: UnboundedSender<StoreEvent>,
    ) -> (Self, mpsc::Sender<()>) {
        let (sender, stop) = mpsc::channel();
        let bytes_per_second = bytes_per_second.max(1);
        (Self { bytes_per_second, stop, events, step_bytes: 0, pass_bytes: 0 }, sender)
    }

    /// Accounts for `bytes` that were read, and pauses if that completes a step.
    pub(crate) fn record_read(&mut self, bytes: u64) -> Result<(), ScrubError> {
        self.pass_bytes += bytes;
        self.step_bytes += bytes;
        if self.step_bytes < STEP_BYTES {
            return Ok(());
        }
        let bytes = std::mem::take(&mut self.step_bytes);
        _ = self.events.send(StoreEvent::Scrubbed { bytes, is_pass_complete: false });
        self.sleep(self.time_to_read(bytes))
    }

    /// Runs `check` on files that are overwritten in place. Damage counts only if it is still there later.
    pub(super) fn confirm(
        &self,
        mut check: impl FnMut() -> Result<(), ScrubError>,
    ) -> Result<(), ScrubError> {
        match check() {
            Err(ScrubError::Damaged(_)) => self.sleep(RECHECK_DELAY).and_then(|()| check()),
            result => result,
        }
    }

    /// The rest that the finished pass has earned.
    pub(super) fn take_rest(&mut self) -> Duration {
        let bytes = std::mem::take(&mut self.pass_bytes);
        self.time_to_read(bytes.saturating_mul(REST_FACTOR)).clamp(REST_MIN, REST_MAX)
    }

    fn time_to_read(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second)
    }

    pub(super) fn sleep(&self, duration: Duration) -> Result<(), ScrubError> {
        match self.stop.recv_timeout(duration) {
            Err(RecvTimeoutError::Timeout) => Ok(()),
            Ok(()) | Err(RecvTimeoutError::Disconnected) => Err(ScrubError::Stopped),
        }
    }
}

/// Drops a file's clean pages from the page cache, so that the next read goes to the disk. Best effort: that
/// read reports a missing file.
pub(crate) fn evict(path: &Path) {
    if let Ok(file) = File::open(path) {
        _ = platform::evict_cached_pages(&file, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::unbounded_channel;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn reading_takes_at_least_as_long_as_the_rate_demands() {
        let (mut pacer, _stop) = Pacer::new(40 << 20, unbounded_channel().0);
        let started = Instant::now();
        (0..64).for_each(|_| pacer.record_read(64 << 10).unwrap());
        assert!(started.elapsed() >= Duration::from_millis(100));
    }

    #[test]
    fn rest_grows_with_the_directory() {
        let (mut pacer, _stop) = Pacer::new(8 << 20, unbounded_channel().0);
        let rests = [1 << 20, 1 << 30, 1 << 40].map(|bytes| {
            pacer.pass_bytes = bytes;
            pacer.take_rest()
        });
        assert_eq!(rests, [REST_MIN, Duration::from_secs(2560), REST_MAX]);
    }

    #[test]
    fn pause_ends_when_the_store_closes() {
        let (mut pacer, stop) = Pacer::new(1, unbounded_channel().0);
        drop(stop);
        assert!(matches!(pacer.record_read(STEP_BYTES), Err(ScrubError::Stopped)));
    }
}
