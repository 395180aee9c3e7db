//! The simulated disk's key-value store, which stands in for sled.
//!
//! Transactions go to a log. A flush makes them survive a kill, and a persist makes them survive a power cut.

use std::collections::btree_map::Range;
use std::io;
use std::ops::Bound;

use bbq_store::env::{KvStore, Row, RowChange, Spool};
use rand::RngExt as _;

use super::spool::TempFile;
use super::{Bug, Op, SimDisk, State, Target, apply_change};

impl KvStore for SimDisk {
    fn get(&self, tree: &str, key: &[u8]) -> Option<Vec<u8>> {
        self.with(|state| state.rows.get(tree)?.get(key).cloned())
    }

    fn first(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.with(|state| {
            within(state, tree, bounds)?.next().map(|(key, value)| (key.clone(), value.clone()))
        })
    }

    fn last(&self, tree: &str, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> Option<Row> {
        self.with(|state| {
            within(state, tree, bounds)?.next_back().map(|(key, value)| (key.clone(), value.clone()))
        })
    }

    fn write_batch(&self, changes: Vec<RowChange>) -> io::Result<()> {
        self.with(|state| {
            if state.bug == Some(Bug::TornTransaction) && changes.len() > 1 {
                for change in changes {
                    state.begin(Op::Change, 0, Target::Rows)?;
                    apply_change(&mut state.rows, &change);
                    state.log.push(vec![change]);
                }
                return Ok(());
            }
            let result = state.begin(Op::Change, 0, Target::Rows);
            if result.is_ok() {
                changes.iter().for_each(|change| apply_change(&mut state.rows, change));
            }
            // A failed transaction may still show up after a restart.
            if result.is_ok() || state.rng.random_bool(0.5) {
                state.log.push(changes);
            }
            result
        })
    }

    fn flush(&self) -> io::Result<()> {
        self.with(|state| {
            state.begin(Op::Flush, 0, Target::Rows)?;
            state.flushed = state.log.len();
            Ok(())
        })
    }

    fn persist(&self) -> io::Result<()> {
        self.with(|state| {
            let result = state.begin(Op::Persist, 0, Target::Rows);
            if result.is_err() {
                // After a failed sync, even flushed transactions may be lost.
                state.flushed = 0;
            } else if state.bug != Some(Bug::NoPersist) {
                for change in std::mem::take(&mut state.log).iter().flatten() {
                    apply_change(&mut state.persisted, change);
                }
                state.flushed = 0;
            }
            result
        })
    }

    fn spool(&self) -> io::Result<Box<dyn Spool>> {
        TempFile::create(self).map(|file| -> Box<dyn Spool> { Box::new(file) })
    }
}

/// The rows of `tree` within the bounds. Unlike `BTreeMap::range`, accepts inverted bounds.
fn within<'a>(
    state: &'a State,
    tree: &str,
    (from, to): (Bound<&[u8]>, Bound<&[u8]>),
) -> Option<Range<'a, Vec<u8>, Vec<u8>>> {
    let inverted = match (from, to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => {
            from >= to
        }
    };
    if inverted {
        return None;
    }
    Some(state.rows.get(tree)?.range::<[u8], _>((from, to)))
}
