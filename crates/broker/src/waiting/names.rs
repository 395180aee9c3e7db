//! The ids and messages that a call names. `page_faults` brings them into memory before the call runs.

use std::collections::{BTreeMap, BTreeSet};

use bbq_store::{IdDetail, IdQuery};
use bbq_types::{IdKey, QueueId, QueueName, Receipt, ReceiptFailure, Sequence};

use crate::paging::{Among, Fetch, Pins, Selection};
use crate::state::State;

/// The messages that a round of page faults keeps in memory, by queue.
pub(super) type Pinned = BTreeMap<QueueId, BTreeSet<(Sequence, Among)>>;

pub(crate) fn id_queries(keys: impl IntoIterator<Item = IdKey>, detail: IdDetail) -> Vec<IdQuery> {
    keys.into_iter().map(|key| IdQuery::new(key, detail)).collect()
}

/// The messages of one queue that calls name.
#[derive(Default)]
struct Named {
    sequences: Vec<Sequence>,
    among: Among,
}

/// The messages that calls name, by queue.
#[derive(Default)]
pub(crate) struct Names(BTreeMap<QueueId, Named>);

impl Names {
    pub(crate) fn add(
        &mut self,
        state: &State,
        name: &QueueName,
        among: Among,
        sequences: impl Iterator<Item = Sequence>,
    ) {
        if let Some(queue) = state.engine().queue_by_name(name) {
            let named = self.0.entry(queue.record().id).or_default();
            named.sequences.extend(sequences);
            if among != Among::Delivered {
                named.among = among;
            }
        }
    }

    pub(crate) fn add_receipts(
        &mut self,
        state: &State,
        name: &QueueName,
        receipts: &[Result<Receipt, ReceiptFailure>],
    ) {
        self.add(state, name, Among::Delivered, receipts.iter().flatten().map(|receipt| receipt.sequence));
    }

    pub(super) fn len(&self) -> usize {
        self.0.values().map(|named| named.sequences.len()).sum()
    }

    /// Pins the messages that are not in `pinned` yet, adds them to `pinned`, and forgets the others.
    pub(super) fn pin_new(&mut self, pinned: &mut Pinned, pins: &mut Pins) {
        for (&queue, Named { sequences, among }) in &mut self.0 {
            let pinned = pinned.entry(queue).or_default();
            sequences.retain(|&sequence| pinned.insert((sequence, *among)));
            pins.pin(queue, sequences);
        }
    }

    /// A fetch for each queue in which a named message may be paged.
    pub(super) fn fetches<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Fetch> {
        self.0.iter().filter_map(|(&id, Named { sequences, among })| {
            let selection = Selection::if_paged(state.store(), state.engine().queue(id)?, sequences, *among)?;
            Some(Fetch::new(id, selection))
        })
    }
}
