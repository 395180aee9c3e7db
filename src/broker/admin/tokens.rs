//! Writes and deletes the rows of access tokens. The server's token table decides which changes are allowed.
//!
//! A change is accepted even when the disk is nearly full, because an admin must always be able to revoke or
//! replace a leaked token. The number of tokens is bounded, so they cannot fill the reserve.

use bbq_types::{Command, TokenChange};

use crate::broker::batch::{Batch, Outgoing};
use crate::broker::state::State;
use crate::broker::types::Reply;

/// Applies `changes`. The returned response first publishes the new rows, so the caller finds them there.
pub(crate) fn change(
    state: &mut State,
    batch: &mut Batch,
    changes: Vec<TokenChange>,
    reply: Reply<()>,
) -> Outgoing {
    state.apply(batch, Command::ChangeTokens(changes));
    let (committed, rows) = (state.replica().committed_tokens().clone(), state.engine().tokens().clone());
    Outgoing::Response(Box::new(move || {
        committed.send_replace(rows);
        _ = reply.send(Ok(()));
    }))
}
