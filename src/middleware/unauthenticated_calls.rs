//! Limits calls that have no token in their headers: health checks, reflection and KEDA's calls.
//!
//! These calls have their own limit, so they cannot starve authenticated ones. At the limit, a new call
//! evicts the oldest call of the IP address with the most calls, so a flood cannot block a health check.
//! Up to half of the slots go to streams whose response has begun, which are then exempt from eviction.
//!
//! Invariant: an evicted call frees its memory, even if its client has stopped reading.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::Owner;
use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, Either};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::abort::Abortable;
use super::peer::Peer;
use bbq_api::rejection::{MaybeRejected, Rejection, SharedLimit};
use bbq_auth::AbortSignal;
use bbq_auth::identity::Identity;
use bbq_limits::{Slot, Slots};
use bbq_transport::body::{ResetSignal, guard_until_end};

/// Limits the unauthenticated calls in flight.
#[derive(Clone, Debug)]
pub struct UnauthenticatedCallsLayer {
    slots: Slots<Owner, EvictableCall>,
}

#[derive(Clone, Debug)]
pub struct UnauthenticatedCalls<S> {
    inner: S,
    layer: UnauthenticatedCallsLayer,
}

/// A call that can be evicted from its slot.
#[derive(Debug)]
pub struct EvictableCall {
    owner: Owner,
    signal: AbortSignal,
}

/// Allows `limit` concurrent unauthenticated calls. Must be inside the authentication layer.
#[must_use]
pub fn layer(limit: usize) -> UnauthenticatedCallsLayer {
    UnauthenticatedCallsLayer { slots: Slots::new(u64::try_from(limit).unwrap_or(u64::MAX), 0) }
}

impl UnauthenticatedCallsLayer {
    /// Acquires a slot, and returns it with the signal that fires if the call is evicted.
    fn acquire_slot(
        &self,
        request: &Request<Body>,
    ) -> Result<(Slot<Owner, EvictableCall>, AbortSignal), Rejection> {
        let owner = request.extensions().get::<Peer>().map_or(Owner::UnixSocket, |peer| peer.owner.clone());
        let signal = AbortSignal::default();
        let call = EvictableCall { owner: owner.clone(), signal: signal.clone() };
        match self.slots.admit(&owner, call) {
            Ok((slot, evicted)) => {
                if let Some(EvictableCall { owner, signal }) = evicted {
                    signal.abort(Rejection::Evicted { owner });
                }
                Ok((slot, signal))
            }
            Err(usage) => {
                Err(Rejection::ShareExceeded { limit: SharedLimit::UNAUTHENTICATED_CALLS, owner, usage })
            }
        }
    }
}

impl<S> Layer<S> for UnauthenticatedCallsLayer {
    type Service = UnauthenticatedCalls<S>;

    fn layer(&self, inner: S) -> UnauthenticatedCalls<S> {
        UnauthenticatedCalls { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for UnauthenticatedCalls<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<MaybeRejected<S::Future>, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.extensions().get::<Arc<Identity>>().is_some() {
            return Either::Left(MaybeRejected::forwarded(self.inner.call(request)));
        }
        let (slot, signal) = match self.layer.acquire_slot(&request) {
            Ok(acquired) => acquired,
            Err(rejection) => return Either::Left(MaybeRejected::rejected(rejection)),
        };
        let reset_signal = ResetSignal(signal.token());
        let call = Abortable::new(self.inner.call(request), Some(signal));
        Either::Right(Box::pin(call.map_ok(move |mut response| {
            // One owner for all, whose fair share is half of the slots.
            _ = slot.pin(&Owner::Token("streams".into()));
            response.extensions_mut().insert(reset_signal);
            response.map(|body| guard_until_end(body, slot))
        })))
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, peer_at, read, responding};
    use super::*;
    use bbq_auth::identity::Permission;

    fn is_full(layer: &UnauthenticatedCallsLayer) -> bool {
        let call = EvictableCall { owner: Owner::UnixSocket, signal: AbortSignal::default() };
        layer.slots.admit(&Owner::UnixSocket, call).unwrap().1.is_some()
    }

    #[tokio::test]
    async fn a_new_call_evicts_the_oldest_unprotected_call_of_the_busiest_address() {
        let service = layer(4).layer(responding(|_| endless()));
        let watch = async |host: u8| {
            let peer = peer_at(&format!("192.0.2.{host}:1"), "h3");
            let request = call("/open/Watch").extension(peer).body(Body::empty()).unwrap();
            service.clone().oneshot(request).await.unwrap()
        };
        let honest = watch(1).await;
        let mut flood = Vec::new();
        for _ in 0..4 {
            flood.push(watch(2).await);
        }
        let evicted = flood.remove(1);
        assert!(evicted.extensions().get::<ResetSignal>().unwrap().0.is_cancelled());
        let (_, status) = read(evicted).await;
        let status = status.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(status.message().contains("192.0.2.2") && status.message().contains("memory"), "{status}");
        let newcomer = watch(3).await;
        for served in [&honest, &newcomer] {
            assert!(!served.headers().contains_key("grpc-status"));
        }
        drop(flood);
        assert!(!is_full(&service.layer));
    }

    #[tokio::test]
    async fn authenticated_calls_are_not_counted() {
        let service = layer(2).layer(responding(|_| endless()));
        let with_token = call("/a/B").extension(bearer("a", Permission::Publish));
        let _stream = service.clone().oneshot(with_token.body(Body::empty()).unwrap()).await.unwrap();
        let public_call =
            service.clone().oneshot(call("/open/Watch").body(Body::empty()).unwrap()).await.unwrap();
        assert!(!public_call.headers().contains_key("grpc-status"));
        assert!(!is_full(&service.layer));
        let _second = service.clone().oneshot(call("/open/Watch").body(Body::empty()).unwrap()).await;
        assert!(is_full(&service.layer));
    }
}
