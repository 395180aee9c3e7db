//! [`Sink`]: an output that can tell when the bytes written to it have arrived.
//!
//! | output | the bytes have arrived when |
//! |---|---|
//! | a pipe, or a Unix stream socket | a reader has taken all of them out |
//! | a file, or a block device | they are synced |
//! | a terminal, or a device such as `/dev/null` | they are written |
//!
//! Any other socket is refused, because nothing tells what its reader has read.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::FileType;

use crate::platform;

/// The bounds of the pause between two looks at an output that is writable, but not empty.
const PAUSE_MIN: Duration = Duration::from_micros(20);
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// An output with confirmed writes. Its methods block.
#[derive(Debug)]
pub struct Sink {
    file: File,
    kind: Kind,
    /// The capacity that a pipe had before [`Sink::new`] shrank it.
    pipe_capacity: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Pipe,
    Socket,
    Storage,
    Device,
}

impl Kind {
    fn of(output: impl AsFd) -> io::Result<Self> {
        Ok(match FileType::from_raw_mode(rustix::fs::fstat(output)?.st_mode) {
            FileType::Fifo => Self::Pipe,
            FileType::Socket => Self::Socket,
            FileType::CharacterDevice => Self::Device,
            _ => Self::Storage,
        })
    }

    fn has_reader(self) -> bool {
        matches!(self, Self::Pipe | Self::Socket)
    }
}

impl Sink {
    /// Duplicates `output`. A pipe shrinks until [`Sink::restore`], so that `poll` returns when it is empty.
    ///
    /// # Errors
    /// If `output` has a reader whose progress is unknown, as with a TCP socket.
    pub fn new(output: impl AsFd) -> io::Result<Self> {
        let file = File::from(output.as_fd().try_clone_to_owned()?);
        let kind = Kind::of(&file)?;
        let mut sink = Self { file, kind, pipe_capacity: None };
        sink.unread()?;
        if kind == Kind::Pipe {
            sink.pipe_capacity = platform::resize_pipe(&sink.file, 1);
        }
        Ok(sink)
    }

    /// Gives a pipe its capacity back, for the programs that share it.
    pub fn restore(&self) {
        if let Some(capacity) = self.pipe_capacity {
            platform::resize_pipe(&self.file, capacity);
        }
    }

    /// Whether another program reads the output, and may stop at any time.
    #[must_use]
    pub fn has_reader(&self) -> bool {
        self.kind.has_reader()
    }

    /// Whether the reader has left. Does not block.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.has_reader() && is_closed(&self.file)
    }

    /// Writes all of `bytes`, also if another program has made the output non-blocking.
    ///
    /// # Errors
    /// `BrokenPipe` or `ConnectionReset` if the reader has left, and those of any write.
    pub fn write(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match (&self.file).write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(length) => bytes = &bytes[length..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => _ = poll_output(&self.file, None)?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits until all written bytes have arrived.
    ///
    /// # Errors
    /// `BrokenPipe` or `ConnectionReset` if the reader has left before that, and those of a sync.
    pub fn confirm(&self) -> io::Result<()> {
        match self.kind {
            Kind::Pipe | Kind::Socket => self.wait_until_read(),
            Kind::Storage => self.file.sync_data(),
            Kind::Device => Ok(()),
        }
    }

    fn wait_until_read(&self) -> io::Result<()> {
        let mut pause = PAUSE_MIN;
        loop {
            poll_output(&self.file, None)?;
            let unread = self.unread()?;
            if self.is_closed() {
                // The reader may have taken the bytes just before it left.
                let is_read = platform::COUNTS_UNREAD_AFTER_CLOSE && self.unread()? == 0;
                return if is_read { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) };
            }
            if unread == 0 {
                return Ok(());
            }
            std::thread::sleep(pause);
            pause = PAUSE_MAX.min(pause + pause / 4);
        }
    }

    fn unread(&self) -> io::Result<u64> {
        match self.kind {
            Kind::Pipe => platform::unread_in_pipe(&self.file),
            Kind::Socket => platform::unread_in_socket(&self.file),
            Kind::Storage | Kind::Device => Ok(0),
        }
    }
}

/// Whether `output` is a pipe or a socket whose reader has left. Does not block.
#[must_use]
pub fn has_lost_reader(output: impl AsFd) -> bool {
    Kind::of(&output).is_ok_and(Kind::has_reader) && is_closed(output)
}

fn is_closed(output: impl AsFd) -> bool {
    let events = poll_output(output, Some(&Timespec::default()));
    events.is_ok_and(|events| events.intersects(PollFlags::ERR | PollFlags::HUP))
}

/// Waits until `output` is writable or closed, or for `timeout`.
fn poll_output(output: impl AsFd, timeout: Option<&Timespec>) -> io::Result<PollFlags> {
    let mut polled = [PollFd::new(&output, PollFlags::OUT)];
    rustix::io::retry_on_intr(|| poll(&mut polled, timeout))?;
    Ok(polled[0].revents())
}
