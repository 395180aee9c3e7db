//! Opens and closes the state database, in sled or in a custom environment.
//!
//! Invariant: opening completes or discards a [`commit`] that a crash has interrupted, so no caller sees a part
//! of a checkpoint.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::database::Database;
use super::{Backend, LEASES_TREE, StateDb, commit};
use crate::blobs::BlobFiles;
use crate::directory::Directory;
use crate::env::disk::OsEnv;
use crate::env::tree::Tree;
use crate::env::{Env, Threads};
use crate::error::{OpenError, catch_panic};
use crate::options::StoreOptions;

impl StateDb {
    pub(crate) fn open(directory: Arc<Directory>, options: &StoreOptions) -> Result<Self, OpenError> {
        let path = directory.state();
        Self::open_at(directory, &path, options)
    }

    /// Opens the database in `path` instead of `state/`, with the directory's regular blob files.
    pub(crate) fn open_at(
        directory: Arc<Directory>,
        path: &Path,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let blobs = directory.blobs();
        Self::open_with_blobs(directory, (path, blobs), options)
    }

    /// Opens the database in `path` with the blob files in `blobs`.
    pub(crate) fn open_with_blobs(
        directory: Arc<Directory>,
        (path, blobs): (&Path, PathBuf),
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let blobs = BlobFiles::new(Arc::clone(&directory.disk), blobs);
        let backend = Backend::Sled(Database::open(directory, path.to_owned(), options)?);
        let state = Self::new(backend, blobs, Arc::new(OsEnv), path.to_owned())?;
        if let Backend::Sled(database) = &state.backend {
            database.sync_after_open()?;
        }
        Ok(state)
    }

    /// Opens the database of a custom environment.
    pub(crate) fn with_env(env: &Env) -> Result<Self, OpenError> {
        let backend = Backend::Custom(Arc::clone(&env.kv));
        let blobs = BlobFiles::new(Arc::clone(&env.disk), env.blobs.clone());
        Self::new(backend, blobs, Arc::clone(&env.threads), env.journal.clone())
    }

    /// Closes the database. Unlike dropping it, this reports a failed fsync.
    pub(crate) fn close(self) -> Result<(), OpenError> {
        match self.into_backend() {
            Backend::Sled(mut database) => database.close(),
            Backend::Custom(_) => Ok(()),
        }
    }

    /// Drops the trees, which sled requires before it can close.
    fn into_backend(self) -> Backend {
        self.backend
    }

    fn new(
        backend: Backend,
        blobs: BlobFiles,
        threads: Arc<dyn Threads>,
        path: PathBuf,
    ) -> Result<Self, OpenError> {
        let tree = |name| match &backend {
            Backend::Sled(database) => database.tree(name),
            Backend::Custom(kv_store) => Ok(Tree::Custom(name, Arc::clone(kv_store))),
        };
        let state = Self {
            meta: tree("meta")?,
            queues: tree("queues")?,
            chunks: tree("chunks")?,
            records: tree("records")?,
            acquired: tree(LEASES_TREE)?,
            parts: tree("parts")?,
            pages: tree("pages")?,
            page_bodies: tree("page_bodies")?,
            page_records: tree("page_records")?,
            paged: tree("paged")?,
            paged_in: tree("paged_in")?,
            sweeps: tree("sweeps")?,
            topics: tree("topics")?,
            bindings: tree("bindings")?,
            producers: tree("producers")?,
            opaque_rows: tree("opaque_rows")?,
            ids: tree("ids")?,
            blobs,
            threads,
            path,
            backend,
        };
        catch_panic(|| commit::recover(&state)).map_err(|error| state.open_error(&error))?;
        Ok(state)
    }
}
