//! Writes and deletes the rows of access tokens. The server's token table decides which changes are allowed.
//!
//! A change is accepted even when the disk is nearly full, because an admin must always be able to revoke or
//! replace a leaked token. The number of tokens is bounded, so they cannot fill the reserve. For the same
//! reason they may take a quarter of the memory for state, however much of it other things use.

use bbq_types::{ClusterVersion, Command, RowChange, RowKind};

use crate::batch::{Batch, Outgoing, prepare_response};
use crate::call::Reply;
use crate::error::BrokerError;
use crate::handle::requests;
use crate::request::{Context, FeatureRequest};
use crate::state::State;

/// Like [`force`], but refuses to add tokens at their memory limit.
pub(crate) fn change(
    state: &mut State,
    batch: &mut Batch,
    changes: Vec<RowChange>,
    reply: Reply<()>,
) -> Outgoing {
    let limit = state.settings().token_bytes_max();
    let tokens = state.engine().rows(RowKind::Token);
    let is_new = |change: &RowChange| change.value.is_some() && tokens.get(&change.key.name).is_none();
    if state.engine().rows_memory_bytes(RowKind::Token) >= limit && changes.iter().all(is_new) {
        return prepare_response(reply, Err(BrokerError::TooManyTokens { limit }));
    }
    force(state, batch, changes, reply)
}

/// Applies `changes`. The returned response first publishes the new rows, so the caller finds them there.
pub(crate) fn force(
    state: &mut State,
    batch: &mut Batch,
    changes: Vec<RowChange>,
    reply: Reply<()>,
) -> Outgoing {
    state.apply(batch, Command::ChangeRows(changes));
    let committed = state.replica().committed_tokens().clone();
    let rows = state.engine().rows(RowKind::Token).clone();
    Outgoing::Response(Box::new(move || {
        committed.send_replace(rows);
        _ = reply.send(Ok(()));
    }))
}

requests! {
    /// A request that changes access tokens, or checks that a token may have a feature.
    enum TokenRequest;

    /// Writes and deletes access tokens atomically. When it returns, [`tokens`](Self::tokens) has the change.
    ChangeTokens => pub fn change_tokens(changes: Vec<RowChange>) -> ();
    /// Like `change_tokens`, but also at the memory limit. For the admin token that an operator recovers.
    ForceTokens => pub fn force_tokens(changes: Vec<RowChange>) -> ();
    /// Fails unless the cluster version allows `feature`. The version never falls, so a success stays true.
    RequireVersion => pub fn require_version(feature: &'static str, required: ClusterVersion) -> ();
}

impl FeatureRequest for TokenRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::ChangeTokens { changes, reply } => change(state, batch, changes, reply),
            Self::ForceTokens { changes, reply } => force(state, batch, changes, reply),
            Self::RequireVersion { feature, required, reply } => {
                let current = state.engine().version();
                let refusal = BrokerError::VersionTooLow { feature, required, current };
                prepare_response(reply, if current < required { Err(refusal) } else { Ok(()) })
            }
        };
        Some(response)
    }
}
