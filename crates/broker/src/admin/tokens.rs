//! Writes and deletes the rows of access tokens. The server's token table decides which changes are allowed.
//!
//! A change is accepted even when the disk is nearly full, because an admin must always be able to revoke or
//! replace a leaked token. The number of tokens is bounded, so they cannot fill the reserve. For the same
//! reason they may take a quarter of the memory for state, however much of it other things use.

use bbq_types::{Command, RowChange, RowKind};

use crate::batch::{Batch, Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::state::State;
use crate::types::Reply;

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
