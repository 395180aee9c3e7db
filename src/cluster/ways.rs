//! Ways to the leader: a connection for each token name. If one caller's calls fill theirs, because it reads nothing, the others go on.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use bbq_types::Owner;
use http::request::Parts;
use hyper::client::conn::http2::SendRequest;
use tokio::time::Instant;
use tonic::body::Body;

use crate::middleware::authenticator::Authenticator;
use crate::transport::PeerInfo;

/// The most connections. Beyond that, the one that was used longest ago takes no more calls.
const WAYS_MAX: usize = 256;

/// The name of a token. All calls without a valid one share a connection, so made-up tokens cause no handshakes.
pub(super) type ForwardedCaller = Option<Owner>;

/// One connection, once there is one.
type Way = Arc<tokio::sync::Mutex<Option<SendRequest<Body>>>>;

#[derive(Default)]
pub(super) struct LeaderPool(Mutex<HashMap<ForwardedCaller, (Way, Instant)>>);

/// Whose connection a call takes. The leader decides for itself whether the token counts.
pub(super) async fn caller(callers: &Authenticator, head: &Parts) -> ForwardedCaller {
    let peer = head.extensions.get::<PeerInfo>()?;
    let caller = callers.caller(&head.headers, peer.certificate.as_ref()).ok()?;
    Some(callers.check(caller, &Owner::from_address(peer.address)).await.ok()?.owner.clone())
}

impl LeaderPool {
    pub(super) fn of(&self, caller: ForwardedCaller) -> Way {
        let mut ways = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !ways.contains_key(&caller)
            && ways.len() >= WAYS_MAX
            && let Some(oldest) =
                ways.iter().min_by_key(|(_, (_, used))| *used).map(|(caller, _)| caller.clone())
        {
            // Calls that are under way finish first.
            ways.remove(&oldest);
        }
        let (way, used) = ways.entry(caller).or_insert_with(|| (Way::default(), Instant::now()));
        *used = Instant::now();
        Arc::clone(way)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_has_a_way_of_its_own_and_there_are_not_too_many() {
        let ways = LeaderPool::default();
        let of = |name: u32| ways.of(Some(Owner::Token(name.to_string().into())));
        assert!(Arc::ptr_eq(&of(1), &of(1)));
        assert!(!Arc::ptr_eq(&of(1), &of(2)));
        (0..1000).for_each(|name| drop(of(name)));
        assert_eq!(ways.0.lock().unwrap().len(), WAYS_MAX);
    }
}
