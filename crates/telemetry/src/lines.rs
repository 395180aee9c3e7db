//! A queue of lines with a thread that writes them, for the log and the audit log.
//!
//! Invariants:
//! - Adding a line never blocks. The queue holds at most [`QUEUE_BYTES_MAX`], allocated on demand.
//! - If the output is slow, lines of a lower [`Priority`] are refused first, so they cannot crowd out others.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use tokio::time::Instant;

const QUEUE_BYTES_MAX: usize = 1 << 20;
/// The interval of [`Sink::tick`].
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long an output that hangs may delay the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// How full the queue may be for a line to be accepted: a quarter, half, or completely.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Low,
    Normal,
    High,
}

/// The output of a [`LineQueue`]. Its methods run on the queue's thread, and may block.
pub(super) trait Sink: Send + 'static {
    fn write(&mut self, line: &[u8]);
    /// Called at most once a second, and after the last line.
    fn tick(&mut self) {}
}

enum Input {
    Line(Box<[u8]>),
    /// The thread drops the sender when it has finished.
    Close(mpsc::Sender<()>),
}

pub(super) struct LineQueue {
    sender: mpsc::Sender<Input>,
    queued_bytes: Arc<AtomicUsize>,
}

/// Dropping it writes the queued lines and ends the thread.
pub struct FlushGuard(mpsc::Sender<Input>);

impl LineQueue {
    pub(super) fn start(thread_name: &str, sink: impl Sink) -> io::Result<(Self, FlushGuard)> {
        let (sender, inputs) = mpsc::channel();
        let queue = Self { sender: sender.clone(), queued_bytes: Arc::default() };
        let queued_bytes = Arc::clone(&queue.queued_bytes);
        let builder = thread::Builder::new().name(thread_name.to_owned());
        builder.spawn(move || write_lines(&inputs, &queued_bytes, sink))?;
        Ok((queue, FlushGuard(sender)))
    }

    /// Returns whether the line was accepted.
    pub(super) fn push(&self, priority: Priority, line: &[u8]) -> bool {
        let limit = match priority {
            Priority::Low => QUEUE_BYTES_MAX / 4,
            Priority::Normal => QUEUE_BYTES_MAX / 2,
            Priority::High => QUEUE_BYTES_MAX,
        };
        let reserve = |queued: usize| Some(queued + line.len()).filter(|&total| total <= limit);
        self.queued_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, reserve).is_ok()
            && self.sender.send(Input::Line(line.into())).is_ok()
    }
}

fn write_lines(inputs: &mpsc::Receiver<Input>, queued_bytes: &AtomicUsize, mut sink: impl Sink) {
    let mut next_tick = Instant::now() + TICK_INTERVAL;
    loop {
        match inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
            Ok(Input::Line(line)) => {
                sink.write(&line);
                queued_bytes.fetch_sub(line.len(), Ordering::Relaxed);
            }
            Ok(Input::Close(_finished)) => return sink.tick(),
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
        if Instant::now() >= next_tick {
            sink.tick();
            next_tick = Instant::now() + TICK_INTERVAL;
        }
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        let (finished, until_finished) = mpsc::channel();
        _ = self.0.send(Input::Close(finished));
        _ = until_finished.recv_timeout(FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blocks until the test takes the line.
    impl Sink for mpsc::SyncSender<Vec<u8>> {
        fn write(&mut self, line: &[u8]) {
            _ = self.send(line.to_vec());
        }
    }

    #[test]
    fn a_flood_during_a_stall_is_bounded_and_leaves_room_for_more_important_lines() {
        let (sink, written) = mpsc::sync_channel::<Vec<u8>>(0);
        let (queue, _guard) = LineQueue::start("test", sink).unwrap();
        let flood = |priority, byte| (0..2000).filter(|_| queue.push(priority, &[byte; 1024])).count();
        let accepted = [flood(Priority::Low, 0), flood(Priority::Normal, 1), flood(Priority::High, 2)];
        assert_eq!(accepted, [256, 256, 512]);
        let first_bytes: Vec<_> = written.iter().take(1024).map(|line| line[0]).collect();
        assert!(first_bytes.is_sorted());
        assert!(queue.push(Priority::Low, b"there is room again"));
        assert!(written.recv().is_ok());
    }
}
