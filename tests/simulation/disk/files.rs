//! The simulated disk's file system operations.
//!
//! An operation that fails with an injected error may still take effect, wholly or in part.

use std::collections::BTreeSet;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use bbq_store::env::{Disk, DiskFile};
use rand::{Rng as _, RngExt as _};

use super::{BODIES, Bug, Inode, Op, SimDisk, State, Target};

/// A file that is open for writing.
#[derive(Debug)]
struct OpenFile {
    disk: SimDisk,
    inode: u64,
}

/// The fraction of an operation that takes effect, in thousandths.
#[derive(Clone, Copy)]
struct Fraction(usize);

const ALL: Fraction = Fraction(1000);

fn missing() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

impl Disk for SimDisk {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let inside = |path: &&PathBuf| path.parent() == Some(directory);
        self.with(|state| Ok(state.names.keys().filter(inside).cloned().collect()))
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        self.with(|state| {
            state.names.get(file).map(|inode| state.inodes[inode].bytes().to_vec()).ok_or_else(missing)
        })
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut cursor = Cursor::new(self.read(file)?);
        cursor.set_position(from);
        Ok(Box::new(cursor))
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        self.create(file)?.write_all_at(bytes, 0)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        let inode = self.with(|state| {
            let result = state.begin(Op::Create, 0, Target::Name(file.to_owned()));
            if result.is_err() && state.rng.random_bool(0.5) {
                return result.map(|()| 0);
            }
            let inode = state.create_inode(file);
            result.map(|()| inode)
        })?;
        Ok(Box::new(OpenFile { disk: self.clone(), inode }))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        let inode = self.with(|state| state.names.get(file).copied()).ok_or_else(missing)?;
        Ok(Box::new(OpenFile { disk: self.clone(), inode }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.with(|state| {
            let result = state.begin(Op::Remove, 1, Target::Name(from.to_owned()));
            if result.is_ok() || state.rng.random_bool(0.5) {
                let inode = state.names.remove(from).ok_or_else(missing)?;
                state.names.insert(to.to_owned(), inode);
            }
            result
        })
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        self.with(|state| {
            let result = state.begin(Op::Remove, 0, Target::Name(file.to_owned()));
            if result.is_ok() || state.rng.random_bool(0.5) {
                state.names.remove(file).ok_or_else(missing)?;
            }
            result
        })
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        self.with(|state| {
            let result = state.begin(Op::SyncDirectory, 0, Target::Directory(directory.to_owned()));
            if state.bug != Some(Bug::NoDirectorySync) {
                state.sync_names(directory, result.is_err());
            }
            result
        })
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    fn salt(&self) -> u64 {
        self.with(|state| state.rng.next_u64())
    }
}

impl State {
    /// Creates or truncates `file`, and returns its inode.
    fn create_inode(&mut self, file: &Path) -> u64 {
        if let Some(&inode) = self.names.get(file) {
            self.inodes.entry(inode).or_default().empty();
            return inode;
        }
        let inode = self.inode(Inode::default());
        self.names.insert(file.to_owned(), inode);
        inode
    }

    /// Makes a directory's entries durable; only a random subset if `partial`.
    fn sync_names(&mut self, directory: &Path, partial: bool) {
        let both = self.names.keys().chain(self.durable_names.keys());
        let inside: BTreeSet<_> = both.filter(|path| path.parent() == Some(directory)).cloned().collect();
        for path in inside {
            if partial && self.rng.random_bool(0.5) {
                continue;
            }
            match self.names.get(&path) {
                Some(&inode) => _ = self.durable_names.insert(path, inode),
                None => _ = self.durable_names.remove(&path),
            }
        }
    }
}

impl OpenFile {
    /// Changes the file. If the operation fails, a random fraction of it takes effect.
    fn change(&self, kind: Op, detail: u64, change: impl FnOnce(&mut Inode, Fraction)) -> io::Result<()> {
        self.disk.with(|state| {
            let result = state.begin(kind, detail, Target::File(self.inode));
            let fraction = if result.is_ok() { ALL } else { Fraction(state.rng.random_range(0..=1000)) };
            state.inodes.get_mut(&self.inode).map(|inode| change(inode, fraction)).ok_or_else(missing)?;
            state.visible_result(kind, result)
        })
    }

    fn sync(&self, kind: Op) -> io::Result<()> {
        self.disk.with(|state| {
            let result = state.begin(kind, 0, Target::File(self.inode));
            if result.is_err() {
                let State { inodes, rng, .. } = state;
                inodes.get_mut(&self.inode).ok_or_else(missing)?.fail_sync(rng);
                return state.visible_result(kind, result);
            }
            match state.bug {
                Some(Bug::NoJournalSync) if kind == Op::SyncData => {}
                Some(Bug::NoBodiesSync) if state.path(&Target::File(self.inode)).starts_with(BODIES) => {}
                Some(Bug::LateJournalSync) if kind == Op::SyncData => {
                    let at = state.operations + state.rng.random_range(1..6);
                    state.late_syncs.push((at, self.inode));
                }
                _ => state.sync(self.inode),
            }
            Ok(())
        })
    }
}

impl Fraction {
    fn of(self, number: usize) -> usize {
        number * self.0 / ALL.0
    }
}

impl DiskFile for OpenFile {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        let at = usize::try_from(at).map_err(io::Error::other)?;
        let sum =
            bytes.iter().fold(at as u64, |sum, &byte| sum.wrapping_mul(31).wrapping_add(u64::from(byte)));
        self.change(Op::Write, sum, |inode, fraction| inode.write(&bytes[..fraction.of(bytes.len())], at))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.with(|state| {
            if state.path(&Target::File(self.inode)).extension().is_some_and(|extension| extension == "seg") {
                state.segment_syncs += 1;
            }
        });
        self.sync(Op::SyncData)
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync(Op::SyncAll)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        self.change(Op::Resize, 0, |inode, fraction| {
            if fraction.0 > ALL.0 / 2 {
                inode.resize(bytes);
            }
        })
    }

    fn length(&self) -> io::Result<u64> {
        let length = self.disk.with(|state| state.inodes[&self.inode].bytes().len());
        u64::try_from(length).map_err(io::Error::other)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        self.change(Op::Resize, 1, |inode, fraction| inode.grow(fraction.of(bytes)))
    }
}
