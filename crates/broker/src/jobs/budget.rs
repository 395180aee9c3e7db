//! The budget for outcomes: after a checkpoint, the leader evicts the oldest of the namespaces that exceed their part.
//!
//! Namespaces divide the budget by max-min fairness: all may keep the same amount, and what one leaves unused goes to
//! the others. A namespace with a quota of bytes keeps no more than that.
//!
//! Invariants:
//! - Nothing else evicts an outcome. In particular, the free space on the disk plays no part.
//! - The budget and each eviction are commands, so every node gives the same answer for an id.

use std::collections::BTreeMap;

use bbq_store::{IdSet, IdUsages, ReadError, Reader};
use bbq_types::{Command, ExpiryKey, IdKind, Timestamp};

use crate::batch::Batch;
use crate::reads::Pending;
use crate::state::State;
use crate::stats::removals::WarningLimiter;

/// The outcomes of one account. Amounts are in bytes.
#[derive(Clone, Default)]
struct Share {
    namespace: String,
    usages: IdUsages,
    /// For each set, the key before which its outcomes no longer count, although `usages` may include them.
    kept_since: BTreeMap<IdSet, ExpiryKey>,
    held: u64,
    quota: Option<u64>,
    allowed: u64,
}

#[derive(Default)]
pub(crate) struct OutcomeBudget {
    is_check_due: bool,
    /// The shares that are exceeded, each with the key of the first outcome that it can keep.
    cutoffs: Option<Pending<Vec<(Share, ExpiryKey)>>>,
    warnings: WarningLimiter,
}

impl OutcomeBudget {
    /// Makes the next [`Self::run`] compare the outcomes with the budget.
    pub(crate) fn request_check(&mut self) {
        self.is_check_due = true;
    }

    pub(crate) fn run(&mut self, state: &mut State, batch: &mut Batch) {
        if let Some(pending) = &self.cutoffs {
            let Some(cutoffs) = pending.take() else { return };
            self.cutoffs = None;
            for (share, before) in cutoffs {
                self.evict(state, batch, &share, before);
            }
        }
        if !std::mem::take(&mut self.is_check_due) {
            return;
        }
        let mut shares = shares(state, batch.now);
        if shares.is_empty() {
            return;
        }
        let bytes = budget(state);
        if bytes != state.engine().record().outcome_bytes_max
            && let Some(bytes) = bytes
        {
            tracing::info!(bytes, "set the budget for outcomes; `quotas.outcome_bytes` changes it");
            state.apply(batch, Command::LimitOutcomes { bytes });
        }
        let bytes = bytes.unwrap_or(u64::MAX);
        divide(bytes, &mut shares);
        if shares.iter().any(|share| share.held > share.allowed) {
            self.cutoffs = Some(batch.read(move |reader| find_cutoffs(reader, bytes, shares)));
        }
    }

    fn evict(&mut self, state: &mut State, batch: &mut Batch, share: &Share, before: ExpiryKey) {
        for (set, usage) in &share.usages {
            if usage.oldest.is_none_or(|oldest| before <= oldest.into()) {
                continue;
            }
            state.apply(batch, Command::EvictOutcomes { queue: set.queue, before });
            metrics::counter!("bbq_outcome_evictions_total").increment(1);
            if self.warnings.allows(batch.now, "evicted", &share.namespace) {
                let limit = if share.quota == Some(share.allowed) {
                    "the namespace's quota of bytes"
                } else {
                    "`quotas.outcome_bytes`"
                };
                tracing::warn!(
                    namespace = share.namespace,
                    allowed_bytes = share.allowed,
                    older_than = %batch.now.since(before.at),
                    "evicting outcomes and their results before their outcome_retention has passed; raise {limit}, \
                     lower the retention, or return smaller results"
                );
            }
        }
    }
}

/// The budget in bytes: the configured one, or else the replicated one, or else the default for this disk.
pub(crate) fn budget(state: &State) -> Option<u64> {
    let configured = Some(*state.settings().outcome_bytes.get()).filter(|&bytes| bytes > 0);
    configured.or(state.engine().record().outcome_bytes_max).or(state.store().outcome_budget())
}

/// The accounts that have message ids on disk.
fn shares(state: &State, now: Timestamp) -> Vec<Share> {
    let mut shares = BTreeMap::new();
    for (&set, &usage) in state.store().id_usages().iter().filter(|(set, _)| set.kind == IdKind::Message) {
        let Some((namespace, quota)) = state.accounts().quota_of(set.queue) else { continue };
        let Some(queue) = state.engine().queue(set.queue) else { continue };
        let new = || Share { namespace: namespace.to_owned(), quota: quota.bytes, ..Share::default() };
        let share = shares.entry(namespace).or_insert_with(new);
        share.usages.insert(set, usage);
        share.kept_since.insert(set, queue.record().outcomes_kept_since(now));
        share.held += usage.outcome_bytes;
    }
    shares.into_values().collect()
}

/// Divides the budget again without the outcomes that only await their removal, and finds how far to evict. Finds less
/// if a checkpoint gets in between, whose end starts the next check.
fn find_cutoffs(
    reader: &Reader,
    budget: u64,
    mut shares: Vec<Share>,
) -> Result<Vec<(Share, ExpiryKey)>, ReadError> {
    let mut cutoffs = Vec::new();
    for share in &mut shares {
        for (set, usage) in &mut share.usages {
            let Some(kept) = reader.usage_since(*set, *usage, share.kept_since[set])? else {
                return Ok(cutoffs);
            };
            *usage = kept;
        }
        share.held = share.usages.values().map(|usage| usage.outcome_bytes).sum();
    }
    divide(budget, &mut shares);
    for share in shares.into_iter().filter(|share| share.held > share.allowed) {
        let before = reader.eviction_cutoff(&share.usages, share.held - share.allowed)?;
        cutoffs.extend(before.map(|before| (share, before)));
    }
    Ok(cutoffs)
}

/// Sets what each share is allowed to keep.
fn divide(mut budget: u64, shares: &mut [Share]) {
    let wanted = |share: &Share| share.held.min(share.quota.unwrap_or(u64::MAX));
    shares.sort_by_key(wanted);
    for (remaining, share) in (1..=shares.len() as u64).rev().zip(shares) {
        share.allowed = wanted(share).min(budget / remaining);
        budget -= share.allowed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_namespaces_share_what_the_small_ones_and_the_quotas_leave() {
        let mut shares = [(900, None), (10, None), (500, Some(30)), (70, None)].map(|(held, quota)| Share {
            held,
            quota,
            ..Share::default()
        });
        divide(140, &mut shares);
        assert_eq!(shares.map(|it| (it.held, it.allowed)), [(10, 10), (500, 30), (70, 50), (900, 50)]);
    }
}
