//! A thin layer that gives sled and a custom `KvStore` the same interface.
//!
//! It mirrors the part of sled's API that the store uses: point operations, ranges and multi-tree
//! transactions.

use std::cell::RefCell;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use sled::IVec;
use sled::transaction::{ConflictableTransactionError, TransactionError, Transactional as _};

use super::{KvStore, RowChange};

/// A named, ordered key space.
#[derive(Clone, Debug)]
pub(crate) enum Tree {
    Sled(sled::Tree),
    Custom(&'static str, Arc<dyn KvStore>),
}

/// How many bytes of rows one access to sled may bring into its cache.
const BYTES_PER_ACCESS: usize = 512;
/// The memory that sled needs for a cached row, besides its key and value.
const CACHED_ROW_BYTES: usize = 128;
/// The number of accesses after which a shard of sled's cache evicts pages.
const ACCESSES_PER_EVICTION: usize = 64;

/// Accesses the page of `key` once for each `BYTES_PER_ACCESS` of `bytes`.
///
/// Each of the 256 shards of sled's cache enforces its capacity only after 64 accesses, and a scan accesses
/// each page once. It would therefore keep 16,384 pages in memory, whatever their size.
fn charge_cache(tree: &sled::Tree, key: &[u8], bytes: usize) {
    for _ in 0..(bytes / BYTES_PER_ACCESS).min(ACCESSES_PER_EVICTION) {
        // The caller has just accessed this page, and has seen any error.
        _ = tree.contains_key(key);
    }
}

type RowResult = sled::Result<(IVec, IVec)>;

/// The part of a range that has not been visited yet.
type KeyRange = (Bound<Vec<u8>>, Bound<Vec<u8>>);

impl Tree {
    pub(crate) fn get(&self, key: impl AsRef<[u8]>) -> sled::Result<Option<IVec>> {
        match self {
            Self::Sled(tree) => {
                let value = tree.get(&key)?;
                charge_cache(tree, key.as_ref(), value.as_ref().map_or(0, |value| value.len()));
                Ok(value)
            }
            Self::Custom(name, kv_store) => Ok(kv_store.get(name, key.as_ref()).map(IVec::from)),
        }
    }

    pub(crate) fn contains_key(&self, key: impl AsRef<[u8]>) -> sled::Result<bool> {
        match self {
            Self::Sled(tree) => tree.contains_key(key),
            Self::Custom(name, kv_store) => Ok(kv_store.get(name, key.as_ref()).is_some()),
        }
    }

    pub(crate) fn insert(&self, key: impl AsRef<[u8]>, value: impl Into<IVec>) -> sled::Result<()> {
        match self {
            Self::Sled(tree) => {
                let value: IVec = value.into();
                let bytes = value.len();
                tree.insert(&key, value)?;
                charge_cache(tree, key.as_ref(), bytes);
                Ok(())
            }
            Self::Custom(name, kv_store) => {
                let tree = *name;
                let value: IVec = value.into();
                let key = key.as_ref().to_vec();
                let value = Some(value.to_vec());
                Ok(kv_store.write_batch(vec![RowChange { tree, key, value }])?)
            }
        }
    }

    pub(crate) fn remove(&self, key: impl AsRef<[u8]>) -> sled::Result<Option<IVec>> {
        match self {
            Self::Sled(tree) => tree.remove(key),
            Self::Custom(name, kv_store) => {
                let old = self.get(&key)?;
                kv_store.write_batch(vec![RowChange {
                    tree: name,
                    key: key.as_ref().to_vec(),
                    value: None,
                }])?;
                Ok(old)
            }
        }
    }

    pub(crate) fn iter(&self) -> Range {
        self.range::<&[u8], _>(..)
    }

    pub(crate) fn range<K: AsRef<[u8]>, R: RangeBounds<K>>(&self, range: R) -> Range {
        match self {
            Self::Sled(tree) => Range::Sled(Box::new(SledRange {
                rows: tree.range(range),
                tree: tree.clone(),
                uncharged_bytes: 0,
            })),
            Self::Custom(name, kv_store) => {
                let owned = |bound: Bound<&K>| bound.map(|key| key.as_ref().to_vec());
                let remaining = (owned(range.start_bound()), owned(range.end_bound()));
                Range::Custom { name, kv_store: Arc::clone(kv_store), remaining }
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The number of rows. Scans the whole tree.
    pub(crate) fn len(&self) -> usize {
        self.iter().take_while(Result::is_ok).count()
    }
}

impl IntoIterator for &Tree {
    type Item = RowResult;
    type IntoIter = Range;

    fn into_iter(self) -> Range {
        self.iter()
    }
}

/// A double-ended iterator over a key range.
pub(crate) enum Range {
    Sled(Box<SledRange>),
    Custom { name: &'static str, kv_store: Arc<dyn KvStore>, remaining: KeyRange },
}

pub(crate) struct SledRange {
    rows: sled::Iter,
    tree: sled::Tree,
    /// The size of the rows that were returned since the last `charge_cache`.
    uncharged_bytes: usize,
}

impl SledRange {
    fn charge(&mut self, row: RowResult) -> RowResult {
        let (key, value) = row?;
        self.uncharged_bytes += key.len() + value.len() + CACHED_ROW_BYTES;
        charge_cache(&self.tree, &key, self.uncharged_bytes);
        self.uncharged_bytes %= BYTES_PER_ACCESS;
        Ok((key, value))
    }
}

impl Range {
    pub(crate) fn keys(self) -> impl DoubleEndedIterator<Item = sled::Result<IVec>> {
        self.map(|row| row.map(|(key, _)| key))
    }
}

fn as_slice_bounds(remaining: &KeyRange) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (remaining.0.as_ref().map(Vec::as_slice), remaining.1.as_ref().map(Vec::as_slice))
}

impl Iterator for Range {
    type Item = RowResult;

    fn next(&mut self) -> Option<RowResult> {
        match self {
            Self::Sled(range) => range.rows.next().map(|row| range.charge(row)),
            Self::Custom { name, kv_store, remaining } => {
                let (key, value) = kv_store.first(name, as_slice_bounds(remaining))?;
                remaining.0 = Bound::Excluded(key.clone());
                Some(Ok((key.into(), value.into())))
            }
        }
    }
}

impl DoubleEndedIterator for Range {
    fn next_back(&mut self) -> Option<RowResult> {
        match self {
            Self::Sled(range) => range.rows.next_back().map(|row| range.charge(row)),
            Self::Custom { name, kv_store, remaining } => {
                let (key, value) = kv_store.last(name, as_slice_bounds(remaining))?;
                remaining.1 = Bound::Excluded(key.clone());
                Some(Ok((key.into(), value.into())))
            }
        }
    }
}

/// A tree within a transaction.
pub(crate) enum TransactionalTree<'a> {
    Sled(&'a sled::transaction::TransactionalTree),
    Custom(&'static str, &'a StagedWrites),
}

/// The buffered writes of a transaction on a `KvStore`.
pub(crate) struct StagedWrites {
    kv_store: Arc<dyn KvStore>,
    changes: RefCell<Vec<RowChange>>,
}

impl TransactionalTree<'_> {
    /// Reads a value, including the transaction's own writes.
    pub(crate) fn get(&self, key: impl AsRef<[u8]>) -> TransactionResult<Option<IVec>> {
        match self {
            Self::Sled(tree) => Ok(tree.get(key)?),
            Self::Custom(name, staged) => Ok(staged.get(name, key.as_ref()).map(IVec::from)),
        }
    }

    /// Writes a value and returns the previous one.
    pub(crate) fn insert(
        &self,
        key: impl Into<IVec>,
        value: impl Into<IVec>,
    ) -> TransactionResult<Option<IVec>> {
        let key = key.into();
        let value = value.into();
        match self {
            Self::Sled(tree) => Ok(tree.insert(key, value)?),
            Self::Custom(name, staged) => Ok(staged.stage_write(name, &key, Some(value.to_vec()))),
        }
    }

    /// Removes a value and returns it.
    pub(crate) fn remove(&self, key: impl Into<IVec>) -> TransactionResult<Option<IVec>> {
        let key = key.into();
        match self {
            Self::Sled(tree) => Ok(tree.remove(key)?),
            Self::Custom(name, staged) => Ok(staged.stage_write(name, &key, None)),
        }
    }
}

impl StagedWrites {
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>> {
        let changes = self.changes.borrow();
        let newest = changes.iter().rev().find(|change| change.tree == tree && change.key == key);
        newest.map_or_else(|| self.kv_store.get(tree, key), |change| change.value.clone())
    }

    fn stage_write(&self, tree: &'static str, key: &[u8], value: Option<Vec<u8>>) -> Option<IVec> {
        let old = self.get(tree, key);
        self.changes.borrow_mut().push(RowChange { tree, key: key.to_vec(), value });
        old.map(IVec::from)
    }
}

pub(crate) type TransactionResult<T = ()> = Result<T, ConflictableTransactionError<()>>;

/// Runs `write` as one atomic transaction. All `trees` must belong to the same database.
pub(crate) fn transaction<const N: usize>(
    trees: [&Tree; N],
    write: impl Fn([TransactionalTree<'_>; N]) -> TransactionResult,
) -> Result<(), TransactionError<()>> {
    let mut sled_trees = Vec::with_capacity(N);
    for tree in trees {
        match tree {
            Tree::Sled(tree) => sled_trees.push(tree.clone()),
            Tree::Custom(_, kv_store) => return custom_transaction(kv_store, trees, write),
        }
    }
    sled_trees
        .as_slice()
        .transaction(|views| write(std::array::from_fn(|index| TransactionalTree::Sled(&views[index]))))
}

fn custom_transaction<const N: usize>(
    kv_store: &Arc<dyn KvStore>,
    trees: [&Tree; N],
    write: impl Fn([TransactionalTree<'_>; N]) -> TransactionResult,
) -> Result<(), TransactionError<()>> {
    let staged = StagedWrites { kv_store: Arc::clone(kv_store), changes: RefCell::default() };
    let views = trees.map(|tree| match tree {
        Tree::Custom(name, _) => TransactionalTree::Custom(name, &staged),
        Tree::Sled(_) => unreachable!("all trees belong to the same database"),
    });
    if write(views).is_err() {
        return Err(TransactionError::Abort(()));
    }
    kv_store.write_batch(staged.changes.into_inner()).map_err(|error| TransactionError::Storage(error.into()))
}
