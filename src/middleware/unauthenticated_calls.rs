//! Calls without a token: health and reflection, which anyone may ask for.
//!
//! They have room of their own, so they take none from others. One too many ends the oldest of the address that has the most:
//! a health check is answered however many calls somebody leaves open.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::Owner;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::ending::{EndNotice, Ending};
use super::held::Held;
use super::identity::Identity;
use super::peer::Peer;
use super::refusal::{Refusable, Refusal, SharedLimit};
use crate::limits::{Slot, Slots};

/// Bounds the calls that nobody has authenticated for.
#[derive(Clone, Debug)]
pub struct OpenCallsLayer {
    places: Slots<Owner, Guest>,
}

#[derive(Clone, Debug)]
pub struct OpenCalls<S> {
    inner: S,
    layer: OpenCallsLayer,
}

/// A call that ends when its place is needed.
#[derive(Debug)]
pub struct Guest {
    owner: Owner,
    notice: EndNotice,
}

/// At most `limit` calls without a token at once. Goes beneath authentication.
#[must_use]
pub fn layer(limit: usize) -> OpenCallsLayer {
    OpenCallsLayer { places: Slots::new(u64::try_from(limit).unwrap_or(u64::MAX), 0) }
}

impl OpenCallsLayer {
    /// A place, and the notice that it is gone.
    fn enter(&self, request: &Request<Body>) -> Result<(Slot<Owner, Guest>, EndNotice), Refusal> {
        let owner = request.extensions().get::<Peer>().map_or(Owner::UnixSocket, |peer| peer.owner.clone());
        let notice = EndNotice::default();
        let guest = Guest { owner: owner.clone(), notice: notice.clone() };
        match self.places.admit(&owner, guest) {
            Ok((place, loser)) => {
                if let Some(Guest { owner, notice }) = loser {
                    notice.give(Refusal::Displaced { owner });
                }
                Ok((place, notice))
            }
            Err(room) => Err(Refusal::NoShare { of: SharedLimit::OPEN_CALLS, owner, room }),
        }
    }
}

impl<S> Layer<S> for OpenCallsLayer {
    type Service = OpenCalls<S>;

    fn layer(&self, inner: S) -> OpenCalls<S> {
        OpenCalls { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for OpenCalls<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Refusable<Held<Ending<S::Future>, Slot<Owner, Guest>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.extensions().get::<Arc<Identity>>().is_some() {
            return Refusable::passed(Held::new(Ending::new(self.inner.call(request), None), None));
        }
        match self.layer.enter(&request) {
            Ok((place, notice)) => {
                Refusable::passed(Held::new(Ending::new(self.inner.call(request), Some(notice)), Some(place)))
            }
            Err(refusal) => Refusable::refused(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::super::identity::Permission;
    use super::super::testing::{answering, bearer, call, endless, peer_at, read};
    use super::*;

    fn is_full(layer: &OpenCallsLayer) -> bool {
        let guest = Guest { owner: Owner::UnixSocket, notice: EndNotice::default() };
        layer.places.admit(&Owner::UnixSocket, guest).unwrap().1.is_some()
    }

    #[tokio::test]
    async fn one_too_many_ends_the_oldest_of_the_address_that_has_the_most() {
        let service = layer(4).layer(answering(|_| endless()));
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
        let (_, status) = read(flood.remove(0)).await;
        let status = status.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(
            status.message().contains("192.0.2.2")
                && status.message().contains("limits.unauthenticated_calls"),
            "{status}"
        );
        let newcomer = watch(3).await;
        for served in [&honest, &newcomer] {
            assert!(!served.headers().contains_key("grpc-status"));
        }
        drop(flood);
        assert!(!is_full(&service.layer));
    }

    #[tokio::test]
    async fn whoever_has_a_token_does_not_count() {
        let service = layer(1).layer(answering(|_| endless()));
        let with_token = call("/a/B").extension(bearer("a", Permission::Publish));
        let _stream = service.clone().oneshot(with_token.body(Body::empty()).unwrap()).await.unwrap();
        let open = service.clone().oneshot(call("/open/Watch").body(Body::empty()).unwrap()).await.unwrap();
        assert!(!open.headers().contains_key("grpc-status"));
        assert!(is_full(&service.layer));
    }
}
