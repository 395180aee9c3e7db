//! A small value that is kept in two equal files, so that one bad copy can be repaired from the other.
//!
//! Invariants:
//! - A copy is overwritten only while the other one is valid and durable.
//! - A copy gets its name only once it is complete and durable. A crash during the very first write therefore
//!   leaves no copy or a valid one, and files without a valid copy among them are always damage.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::encoding::{Input, to_u64};
use crate::env::disk::{Disk, OsEnv};
use crate::error::{Context, OpenError, is_media_error};

const HEADER_BYTES: usize = 16;

/// A value in the files `<path>-0` and `<path>-1`, which only their owner may read. Every method blocks.
///
/// ```text
/// | file id u64 | write counter u64 | value | crc u32 |
/// ```
///
/// The valid copy with the higher counter wins. The id is random and chosen at the first write, so that a
/// copy of an earlier file of the same name cannot win by its counter.
#[derive(Debug)]
pub struct MirroredFile {
    disk: Arc<dyn Disk>,
    copies: [PathBuf; 2],
    id: u64,
    write_counter: u64,
    /// The copy to write first. After a failed write it is the one that may be torn.
    next_copy: usize,
}

/// The result of [`MirroredFile::inspect`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MirroredValue {
    /// The newest valid value, or `None` if neither copy exists.
    pub value: Option<Bytes>,
    /// The copy that [`MirroredFile::open`] would rewrite.
    pub bad_copy: Option<BadCopy>,
    id: u64,
    /// The number of writes so far.
    pub(crate) write_counter: u64,
}

/// A copy that differs from the valid one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadCopy {
    pub file: PathBuf,
    pub problem: &'static str,
}

const MISSING: &str = "this copy is missing";
const UNREADABLE: &str = "the disk cannot read this copy";
const INVALID: &str = "this copy does not match its checksum";
const OLDER: &str = "this copy is older than the other one";

fn encode(id: u64, write_counter: u64, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&id.to_be_bytes(), &write_counter.to_be_bytes(), value].concat();
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<MirroredValue> {
    let (rest, _) =
        bytes.split_last_chunk().filter(|(rest, crc)| crc32fast::hash(rest) == u32::from_be_bytes(**crc))?;
    let mut input = Input::new(rest);
    let id = input.u64().ok()?;
    let write_counter = input.u64().ok()?;
    let value = Some(Bytes::copy_from_slice(&rest[HEADER_BYTES..]));
    Some(MirroredValue { value, bad_copy: None, id, write_counter })
}

/// Reads one copy. The inner error says what is wrong with it.
fn read_copy(disk: &dyn Disk, file: &Path) -> Result<Result<MirroredValue, &'static str>, OpenError> {
    match disk.read(file) {
        Ok(bytes) => Ok(decode(&bytes).ok_or(INVALID)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Err(MISSING)),
        Err(error) if is_media_error(&error) => Ok(Err(UNREADABLE)),
        Err(error) => Err(error).context("read", file),
    }
}

/// Removes a file unless it is missing already.
pub(crate) fn remove_if_exists(disk: &dyn Disk, file: &Path) -> io::Result<()> {
    disk.remove(file).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn parent(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl MirroredFile {
    /// The two files that hold the value at `path`.
    #[must_use]
    pub fn copies(path: &Path) -> [PathBuf; 2] {
        ["-0", "-1"].map(|suffix| with_suffix(path, suffix))
    }

    /// Opens the file for use and returns its value, or `None` if it was never written. Rewrites a bad,
    /// missing or older copy, and logs a warning. Only one process may have the file open.
    ///
    /// # Errors
    /// As [`MirroredFile::inspect`], or if a copy cannot be written.
    pub fn open(path: &Path) -> Result<(Self, Option<Bytes>), OpenError> {
        Self::open_on(Arc::new(OsEnv), path)
    }

    /// Reads the file without changing it.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if a copy exists but none is valid, or an I/O error.
    pub fn inspect(path: &Path) -> Result<MirroredValue, OpenError> {
        Self::inspect_on(&OsEnv, path)
    }

    pub(crate) fn inspect_on(disk: &dyn Disk, path: &Path) -> Result<MirroredValue, OpenError> {
        let copies = Self::copies(path);
        let damage = |reason| Err(OpenError::Corrupt { file: copies[0].clone(), offset: 0, reason });
        let (valid, bad, problem) = match (read_copy(disk, &copies[0])?, read_copy(disk, &copies[1])?) {
            (Err(MISSING), Err(MISSING)) => return Ok(MirroredValue::default()),
            (Err(problem), Err(_)) => {
                return damage(format!("{problem}, and {} is not valid either", copies[1].display()));
            }
            (Ok(first), Ok(second)) if first == second => return Ok(first),
            (Ok(first), Ok(second))
                if first.id != second.id || first.write_counter == second.write_counter =>
            {
                return damage(format!("it is not a copy of the same file as {}", copies[1].display()));
            }
            (Ok(first), Ok(second)) if first.write_counter > second.write_counter => (first, 1, OLDER),
            (Ok(_), Ok(second)) => (second, 0, OLDER),
            (Ok(first), Err(problem)) => (first, 1, problem),
            (Err(problem), Ok(second)) => (second, 0, problem),
        };
        Ok(MirroredValue { bad_copy: Some(BadCopy { file: copies[bad].clone(), problem }), ..valid })
    }

    pub(crate) fn open_on(disk: Arc<dyn Disk>, path: &Path) -> Result<(Self, Option<Bytes>), OpenError> {
        let MirroredValue { value, bad_copy, id, write_counter } = Self::inspect_on(&*disk, path)?;
        let mut file = Self { disk, copies: Self::copies(path), id, write_counter, next_copy: 0 };
        let Some(value) = value else { return Ok((file, None)) };
        if let Some(BadCopy { file: bad, problem }) = &bad_copy {
            tracing::warn!(file = %bad.display(), "{problem}; rewriting it from the other copy");
            file.next_copy = usize::from(*bad == file.copies[0]);
            if *problem == UNREADABLE {
                remove_if_exists(&*file.disk, bad).context("remove", bad)?;
            }
        }
        // Write the valid copy too, and first: what was read may be only in the page cache, if the last
        // process was killed before its fsync or that fsync failed.
        file.disk.sync_directory(parent(path)).context("fsync directory", parent(path))?;
        file.write_copies(&value).context("write", &file.copies[file.next_copy])?;
        Ok((file, Some(value)))
    }

    /// Durably replaces the value. Needs no free disk space if the value keeps its length.
    ///
    /// # Errors
    /// An I/O error. The next `open` then returns either the old value or the new one.
    pub fn write(&mut self, value: &[u8]) -> io::Result<()> {
        if self.write_counter == 0 {
            self.id = self.disk.salt();
        }
        self.write_counter += 1;
        self.write_copies(value)
    }

    /// The number of writes since the file was created.
    pub(crate) fn write_counter(&self) -> u64 {
        self.write_counter
    }

    fn write_copies(&mut self, value: &[u8]) -> io::Result<()> {
        let bytes = encode(self.id, self.write_counter, value);
        for _ in 0..2 {
            self.write_copy(&self.copies[self.next_copy], &bytes)?;
            self.next_copy = 1 - self.next_copy;
        }
        Ok(())
    }

    fn write_copy(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = match self.disk.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return self.create_copy(path, bytes),
            opened => opened?,
        };
        file.write_all_at(bytes, 0)?;
        if file.length()? != to_u64(bytes.len()) {
            file.set_len(to_u64(bytes.len()))?;
        }
        file.sync_data()
    }

    fn create_copy(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let temporary = with_suffix(path, ".new");
        remove_if_exists(&*self.disk, &temporary)?;
        let file = self.disk.create_private(&temporary)?;
        file.write_all_at(bytes, 0)?;
        file.sync_all()?;
        self.disk.rename(&temporary, path)?;
        self.disk.sync_directory(parent(path))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::env::{FaultyDisk, Operation};

    fn write(path: &Path, value: &str) {
        MirroredFile::open(path).unwrap().0.write(value.as_bytes()).unwrap();
    }

    #[test]
    fn copy_matches_golden_bytes_and_rejects_every_flip_and_cut() {
        let mut bytes = encode(0x0102, 3, b"ab");
        assert_eq!(bytes[..18], [0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 3, b'a', b'b']);
        assert_eq!(decode(&bytes).unwrap().value.unwrap(), &b"ab"[..]);
        assert!((0..bytes.len()).all(|cut| decode(&bytes[..cut]).is_none()));
        for bit in 0..bytes.len() * 8 {
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), None, "bit {bit}");
            bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn one_bad_copy_is_reported_and_then_repaired() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("value");
        write(&path, "the older value");
        let copies = MirroredFile::copies(&path);
        let older = fs::read(&copies[0]).unwrap();
        write(&path, "newer");
        for copy in &copies {
            for (bytes, problem) in [(Some(&older[..]), OLDER), (Some(&older[1..]), INVALID), (None, MISSING)]
            {
                bytes.map_or_else(|| fs::remove_file(copy), |bytes| fs::write(copy, bytes)).unwrap();
                let found = MirroredFile::inspect(&path).unwrap();
                assert_eq!(found.bad_copy, Some(BadCopy { file: copy.clone(), problem }));
                assert_eq!(MirroredFile::open(&path).unwrap().1.unwrap(), &b"newer"[..]);
                assert_eq!(fs::read(&copies[0]).unwrap(), fs::read(&copies[1]).unwrap());
                assert_eq!(fs::metadata(copy).unwrap().permissions().mode() & 0o777, 0o600);
            }
        }
    }

    #[test]
    fn no_valid_copy_or_a_copy_of_an_earlier_file_is_damage() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("value");
        let copies = MirroredFile::copies(&path);
        write(&path, "one");
        write(&path, "two");
        let earlier = fs::read(&copies[0]).unwrap();
        fs::remove_file(&copies[1]).unwrap();
        fs::write(&copies[0], "").unwrap();
        assert!(MirroredFile::open(&path).unwrap_err().is_damage());
        fs::remove_file(&copies[0]).unwrap();
        write(&path, "three");
        fs::write(&copies[0], earlier).unwrap();
        assert!(MirroredFile::open(&path).unwrap_err().is_damage());
    }

    #[test]
    fn interrupted_write_leaves_the_old_value_or_the_new_one() {
        for old in [None, Some("old value")] {
            // The first two operations are the reads.
            for successes in 2..30 {
                let directory = tempfile::tempdir().unwrap();
                let path = directory.path().join("value");
                old.iter().for_each(|old| write(&path, old));
                let opened = MirroredFile::open_on(Arc::new(FaultyDisk::failing_after(successes)), &path);
                let is_written = opened.is_ok_and(|(mut file, _)| file.write(b"new").is_ok());
                let value = MirroredFile::open(&path).unwrap().1;
                let is_old = !is_written && value.as_deref() == old.map(str::as_bytes);
                assert!(is_old || value.as_deref() == Some(&b"new"[..]), "{successes}: {value:?}");
                assert!(is_written || successes < 29, "every operation has failed once");
            }
        }
    }

    #[test]
    fn value_of_the_same_length_is_written_in_place() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("value");
        write(&path, "one");
        let disk = FaultyDisk::default();
        MirroredFile::open_on(Arc::new(disk.clone()), &path).unwrap().0.write(b"two").unwrap();
        let needs_space = [Operation::Create, Operation::Write, Operation::SetLength];
        assert!(disk.operations().iter().all(|(operation, _)| !needs_space.contains(operation)));
    }
}
