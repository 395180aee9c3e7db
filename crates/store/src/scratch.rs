//! A temporary copy of a stopped server's store, for offline commands that must leave the original as it is.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crate::check::data_directory_problem;
use crate::directory::{self, Directory};
use crate::env::disk::OsEnv;
use crate::error::{Context as _, OpenError};
use crate::options::StoreOptions;

/// A standalone store with the checkpoint and the journal of a data directory, inside that directory. Blob files
/// are never modified, so they are linked and take no space. Dropping it deletes it, and unlocks the original.
///
/// It has no durable mark, so open it with [`StoreOptions::accepts_lost_tail`].
#[derive(Debug)]
pub struct ScratchCopy {
    path: PathBuf,
    original: Arc<Directory>,
}

impl ScratchCopy {
    /// Blocking.
    ///
    /// # Errors
    /// If `root` is not a data directory or is in use, or its disk has no room for the copy.
    pub fn create(root: &Path, options: &StoreOptions) -> Result<Self, OpenError> {
        if let Some(problem) = data_directory_problem(root) {
            return Err(OpenError::NotADataDirectory { path: root.to_owned(), problem });
        }
        let original = Directory::open(Arc::new(OsEnv), root, options.sled_segment_bytes)?;
        let copy = Self { path: root.join("scratch"), original };
        if copy.path.exists() {
            fs::remove_dir_all(&copy.path).context("remove", &copy.path)?;
        }
        directory::create(&OsEnv, &copy.path)?;
        let copy_file = |from: &Path, to: &Path| fs::copy(from, to).map(drop);
        // The journal's other files belong to Raft, or describe the original.
        let copy_segment = |from: &Path, to: &Path| match from.extension() {
            Some(extension) if extension == "seg" => copy_file(from, to),
            _ => Ok(()),
        };
        let link = |from: &Path, to: &Path| fs::hard_link(from, to).or_else(|_| copy_file(from, to));
        let parts: [(&str, CopyFile<'_>); 4] =
            [("FORMAT", &copy_file), ("journal", &copy_segment), ("state", &copy_file), ("bodies", &link)];
        for (name, copy_file) in parts {
            copy_tree(&root.join(name), &copy.path.join(name), copy_file)
                .context("copy", &root.join(name))?;
        }
        Ok(copy)
    }

    /// The last entry that was durable in the original, by its mark. `None` if it has no valid mark.
    ///
    /// # Errors
    /// If the mark cannot be read.
    pub fn durable_index(&self) -> Result<Option<u64>, OpenError> {
        crate::journal::inspect::marked_index(&self.original.journal())
    }

    /// The copy's data directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for ScratchCopy {
    fn drop(&mut self) {
        // The next copy removes what is left.
        _ = fs::remove_dir_all(&self.path);
    }
}

type CopyFile<'a> = &'a dyn Fn(&Path, &Path) -> io::Result<()>;

fn copy_tree(from: &Path, to: &Path, copy_file: CopyFile<'_>) -> io::Result<()> {
    if !from.is_dir() {
        return copy_file(from, to);
    }
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        copy_tree(&from.join(&name), &to.join(&name), copy_file)?;
    }
    Ok(())
}
