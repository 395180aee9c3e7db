//! Writes and deletes the rows of access tokens. The server's token table decides which changes are allowed.
//!
//! A change is accepted even when the disk is nearly full, because an admin must always be able to revoke or
//! replace a leaked token. The number of tokens is bounded, so they cannot fill the reserve. For the same
//! reason they may take a quarter of the memory for state, however much of it other things use.

use bbq_types::{Command, TokenChange};

use crate::batch::{Batch, Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::state::State;
use crate::types::Reply;

/// Applies `changes`. The returned response first publishes the new rows, so the caller finds them there.
pub(crate) fn change(
    state: &mut State,
    batch: &mut Batch,
    changes: Vec<TokenChange>,
    reply: Reply<()>,
) -> Outgoing {
    let (engine, limit) = (state.engine(), state.settings().state_bytes / 4);
    let is_new = |change: &TokenChange| change.row.is_some() && engine.tokens().get(&change.id).is_none();
    if engine.memory().tokens >= limit && changes.iter().all(is_new) {
        return prepare_response(reply, Err(BrokerError::TooManyTokens { limit }));
    }
    state.apply(batch, Command::ChangeTokens(changes));
    let (committed, rows) = (state.replica().committed_tokens().clone(), state.engine().tokens().clone());
    Outgoing::Response(Box::new(move || {
        committed.send_replace(rows);
        _ = reply.send(Ok(()));
    }))
}
