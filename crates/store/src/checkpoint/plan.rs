//! The rows that a checkpoint's transaction writes.

use bbq_types::{DirtyRecords, EngineRecord, LogId, QueueRecord, Sequence};
use sled::transaction::TransactionError;

use super::Stop;
use crate::rows::{TransactionalTree, Write};
use crate::state::{DRAIN_ROWS, Located, State};
use crate::sums::Sums;
use crate::sweep::{self, Sweep};
use crate::{ReadError, keys, meta, producer, rows, topic, transaction};

/// Keys and values of a tree; `None` removes.
pub(super) type RowWrites = Vec<(Vec<u8>, Option<Vec<u8>>)>;

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) queues: RowWrites,
    pub(super) records: RowWrites,
    pub(super) topics: RowWrites,
    pub(super) bindings: RowWrites,
    pub(super) transactions: RowWrites,
    pub(super) producers: RowWrites,
    /// Chunks without a record before the frontier.
    pub(super) dead: Vec<Located>,
    pub(super) sweeps: Vec<Sweep>,
    /// How the sums of rows change that are written ahead.
    pub(super) sums: Sums,
}

impl Plan {
    /// Starts a plan with the rows that come straight from `dirty`.
    pub(super) fn of(state: &State, dirty: &DirtyRecords) -> Result<Self, ReadError> {
        let DirtyRecords { queues, topics, bindings, transactions, producers } = dirty;
        let queue =
            |record: &QueueRecord| (keys::queue(record.id).to_vec(), Some(meta::encode_queue(record)));
        Ok(Self {
            queues: queues.values().map(queue).collect(),
            topics: topics
                .iter()
                .map(|(name, at)| (topic::topic_key(name), at.map(topic::encode_topic)))
                .collect(),
            bindings: bindings
                .iter()
                .map(|(key, binding)| (topic::binding_key(key), binding.as_ref().map(topic::encode_binding)))
                .collect(),
            transactions: transactions
                .iter()
                .map(|(key, one)| (transaction::key(*key), one.as_ref().map(transaction::encode)))
                .collect(),
            producers: producer::rows(state, producers)?,
            ..Self::default()
        })
    }

    /// Keeps the transaction small: what is more is dead anyway, and is swept. While a backup is read, all of it is, later.
    pub(super) fn bound(&mut self, held: bool) {
        let rows: usize = self.dead.iter().map(|chunk| 1 + usize::from(chunk.parts)).sum();
        if held {
            // One sweep a queue, however many checkpoints there are until then.
            for chunk in std::mem::take(&mut self.dead) {
                sweep::add(&mut self.sweeps, Sweep::new(chunk.key.sub_queue, Sequence(0), chunk.last.next()));
            }
        } else if rows > DRAIN_ROWS {
            self.dead.sort_unstable_by_key(|chunk| chunk.key);
            sweep::add_over(&mut self.sweeps, &std::mem::take(&mut self.dead));
        }
    }
}

/// Writes a plan in one transaction.
pub(super) fn commit(state: &State, applied: LogId, engine: EngineRecord, plan: &Plan) -> Result<(), Stop> {
    let meta = meta::encode_state(applied, engine);
    let State { queues, chunks, records, parts, sweeps, topics, bindings, transactions, producers, .. } =
        state;
    let trees =
        [&state.meta, queues, chunks, records, parts, sweeps, topics, bindings, transactions, producers];
    let done = rows::transaction(
        trees,
        |[metas, queues, chunks, records, parts, sweeps, topics, bindings, transactions, producers]| {
            metas.insert(meta::STATE, meta.clone())?;
            let mut sums = plan.sums.clone();
            write_all(&queues, ("queues", &plan.queues), &mut sums)?;
            write_all(&topics, ("topics", &plan.topics), &mut sums)?;
            write_all(&bindings, ("bindings", &plan.bindings), &mut sums)?;
            write_all(&transactions, ("transactions", &plan.transactions), &mut sums)?;
            write_all(&producers, ("producers", &plan.producers), &mut sums)?;
            write_all(&records, ("records", &plan.records), &mut sums)?;
            sums.write(&metas)?;
            for chunk in &plan.dead {
                state.remove_chunk([&chunks, &parts], *chunk)?;
            }
            for sweep in &plan.sweeps {
                let (key, until) = sweep.row();
                sweeps.insert(key, until)?;
            }
            Ok(())
        },
    );
    match done {
        Ok(()) => Ok(()),
        Err(TransactionError::Abort(())) => Err(Stop::Failed("the transaction was given up".to_owned())),
        Err(TransactionError::Storage(error)) => Err(error.into()),
    }
}

fn write_all(tree: &TransactionalTree<'_>, (name, rows): (&str, &RowWrites), sums: &mut Sums) -> Write {
    for (key, value) in rows {
        let old = match value {
            Some(value) => tree.insert(key.clone(), value.clone())?,
            None => tree.remove(key.clone())?,
        };
        sums.change(name, key, old.as_deref(), value.as_deref());
    }
    Ok(())
}
