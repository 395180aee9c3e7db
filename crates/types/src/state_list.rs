//! The encoding of a list of delivery states, as in a delivery record, a page or a `PageIn` command.
//!
//! Hundreds of states usually refer to the same few consumers, whose descriptions are much longer than a
//! state. The list therefore holds each distinct consumer once, and the states hold none.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lease::{Consumer, DeliveryState, DeliveryStatus};

/// Delivery states in their encoded shape, each with a key `K` that identifies its message.
///
/// To encode, collect pairs of a key and a `&DeliveryState`. After decoding, call [`Self::into_states`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StateList<K, S = DeliveryState> {
    consumers: Vec<Consumer>,
    /// An index into `consumers` for each reference to a consumer. They are in the order of `states`, and
    /// within a state in this order: lease, last failure, lapsed lease.
    references: Vec<usize>,
    states: Vec<(K, S)>,
}

impl<'a, K> FromIterator<(K, &'a DeliveryState)> for StateList<K, &'a DeliveryState> {
    fn from_iter<I: IntoIterator<Item = (K, &'a DeliveryState)>>(states: I) -> Self {
        let states: Vec<_> = states.into_iter().collect();
        let mut consumers = Vec::new();
        let mut references = Vec::new();
        let mut indexes = HashMap::new();
        for consumer in states.iter().flat_map(|(_, state)| consumers_of(state)) {
            let index = indexes.entry(consumer).or_insert_with(|| {
                consumers.push(consumer.clone());
                consumers.len() - 1
            });
            references.push(*index);
        }
        Self { consumers, references, states }
    }
}

impl<K> StateList<K> {
    /// The states with their consumers. `None` if the references do not match the states or the consumers.
    #[must_use]
    pub fn into_states(self) -> Option<Vec<(K, DeliveryState)>> {
        let Self { consumers, references, mut states } = self;
        let consumers: Vec<_> = consumers.into_iter().map(Arc::new).collect();
        let mut references = references.into_iter();
        for consumer in states.iter_mut().flat_map(|(_, state)| consumers_of_mut(state)) {
            *consumer = Arc::clone(consumers.get(references.next()?)?);
        }
        references.next().is_none().then_some(states)
    }
}

fn consumers_of(state: &DeliveryState) -> impl Iterator<Item = &Consumer> {
    let leased = state.lease().map(|lease| &*lease.consumer);
    let failed = state.last_failure().map(|failure| &*failure.consumer);
    let lapsed = state.history.as_ref().and_then(|history| history.lapsed.as_ref());
    leased.into_iter().chain(failed).chain(lapsed.map(|lapsed| &*lapsed.lease.consumer))
}

/// In the same order as [`consumers_of`].
fn consumers_of_mut(state: &mut DeliveryState) -> impl Iterator<Item = &mut Arc<Consumer>> {
    let leased = match &mut state.status {
        DeliveryStatus::Leased(lease) => Some(&mut lease.consumer),
        _ => None,
    };
    let earlier = state.history.iter_mut().map(Arc::make_mut).flat_map(|history| {
        let failed = history.last_failure.as_mut().map(|failure| &mut failure.consumer);
        let lapsed = history.lapsed.as_mut().map(|lapsed| &mut lapsed.lease.consumer);
        failed.into_iter().chain(lapsed)
    });
    leased.into_iter().chain(earlier)
}
