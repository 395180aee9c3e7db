//! Limits the calls that wait for a job, per token and per connection, so that they leave room for other calls.

use std::sync::Arc;

use bbq_limits::{FairSemaphore, Permit};
use bbq_types::FairShare;

use super::caller::Caller;

/// The limit of one token name on one connection, which carries 1,024 calls. A proxy puts many tokens on a connection,
/// and one token must not use up the waits of the others.
const WAITING_PER_CONNECTION_MAX: u64 = 500;

/// The `GetMessage` calls that are waiting.
#[derive(Clone)]
pub(crate) struct WaitingCalls {
    by_token: FairSemaphore<Arc<str>>,
    by_connection: FairSemaphore<Arc<str>>,
}

impl WaitingCalls {
    /// `calls` is the limit on all calls. A lone token's waiting calls may take a quarter of it, which leaves an
    /// eighth for its streams.
    pub(crate) fn new(calls: usize) -> Self {
        Self {
            by_token: FairSemaphore::new(FairShare::new(calls as u64 / 2)),
            by_connection: FairSemaphore::new(FairShare::default()),
        }
    }

    /// How many calls of all tokens may wait.
    #[cfg(test)]
    pub(crate) fn limit(&self) -> u64 {
        self.by_token.usage(&"".into()).limit
    }

    pub(super) fn admit(&self, caller: &Caller) -> Option<[Permit<Arc<str>>; 2]> {
        let token_on_connection = format!("{} {}", caller.peer.address_text(), caller.identity.name);
        Some([
            self.by_token.try_acquire(&caller.identity.name.as_str().into(), 1).ok()?,
            self.by_connection.try_acquire_capped(&token_on_connection.into(), WAITING_PER_CONNECTION_MAX)?,
        ])
    }
}
