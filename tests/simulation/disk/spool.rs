//! The anonymous temporary file that a backup writes, in memory and with injected errors.

use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};

use super::SimDisk;

#[derive(Debug)]
pub(super) struct TempFile {
    disk: SimDisk,
    bytes: Cursor<Vec<u8>>,
}

impl TempFile {
    pub(super) fn create(disk: &SimDisk) -> io::Result<Self> {
        let file = Self { disk: disk.clone(), bytes: Cursor::default() };
        file.begin()?;
        Ok(file)
    }

    /// Counts an operation, and fails it if an error is planned.
    fn begin(&self) -> io::Result<()> {
        self.disk.with(|state| {
            let Some((remaining, error_kind)) = &mut state.backup_error else { return Ok(()) };
            if *remaining > 0 {
                *remaining -= 1;
                return Ok(());
            }
            let error = error_kind.error();
            state.backup_error = None;
            state.backup_errors += 1;
            Err(error)
        })
    }
}

impl Read for TempFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.begin()?;
        self.bytes.read(buffer)
    }
}

impl Write for TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.begin()?;
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.begin()
    }
}

impl Seek for TempFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.begin()?;
        self.bytes.seek(to)
    }
}
