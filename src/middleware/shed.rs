//! Load shedding: how many calls each caller may have in flight at once.
//!
//! A call beyond its caller's share is answered at once and costs nothing further in. Nothing ever waits here: a queue of calls
//! in front of a message queue only hides that the server is behind. A stream counts until it ends.
//!
//! It stands beneath authentication, because callers share by the names of their tokens. What has no token passes: see
//! [`unauthenticated_calls`](super::unauthenticated_calls).

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::{FairShare, Owner};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::held::Held;
use super::identity::Identity;
use super::refusal::{Refusable, Refusal, SharedLimit};
use crate::limits::{FairSemaphore, Permit};

/// Bounds the calls in flight over all services and connections made through it.
#[derive(Clone, Debug)]
pub struct ShedLayer {
    calls: FairSemaphore<Owner>,
    /// Calls with which an admin helps the others, by the beginning of their path.
    admin: Option<(&'static str, FairSemaphore<Owner>)>,
}

#[derive(Clone, Debug)]
pub struct Shed<S> {
    inner: S,
    layer: ShedLayer,
}

/// At most `limit` calls in flight, of which each caller may have a share, and `least` whatever others do. Tokens are few, and all
/// of them are known.
#[must_use]
pub fn layer(limit: usize, least: u64) -> ShedLayer {
    ShedLayer { calls: pool(limit, least), admin: None }
}

fn pool(limit: usize, least: u64) -> FairSemaphore<Owner> {
    FairSemaphore::new(FairShare::new(u64::try_from(limit).unwrap_or(u64::MAX)).with_minimum(least))
}

impl ShedLayer {
    /// Besides, `limit` calls of admins whose path begins with `prefix` get through when there is no room: whoever ends what takes
    /// it must not be kept out by it.
    #[must_use]
    pub fn admin_lane(self, prefix: &'static str, limit: usize) -> Self {
        Self { admin: Some((prefix, pool(limit, 0))), ..self }
    }

    /// A share for the call; none if it has no token.
    fn share(&self, request: &Request<Body>) -> Result<Option<Permit<Owner>>, Refusal> {
        let Some(identity) = request.extensions().get::<Arc<Identity>>() else { return Ok(None) };
        let owner = &identity.owner;
        let room = match self.calls.try_acquire(owner, 1) {
            Ok(share) => return Ok(Some(share)),
            Err(room) => room,
        };
        if let Some((prefix, lane)) = &self.admin
            && request.uri().path().starts_with(prefix)
            && identity.is_admin()
            && let Ok(share) = lane.try_acquire(owner, 1)
        {
            return Ok(Some(share));
        }
        Err(Refusal::NoShare { of: SharedLimit::CALLS, owner: owner.clone(), room })
    }
}

impl<S> Layer<S> for ShedLayer {
    type Service = Shed<S>;

    fn layer(&self, inner: S) -> Shed<S> {
        Shed { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Shed<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Refusable<Held<S::Future, Permit<Owner>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.layer.share(&request) {
            Ok(share) => Refusable::passed(Held::new(self.inner.call(request), share)),
            Err(refusal) => Refusable::refused(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::super::identity::Permission::{self, Admin, Publish};
    use super::super::testing::{answering, bearer, call, endless, ok, read};
    use super::*;

    fn request(path: &str, name: &str, permission: Permission) -> Request<Body> {
        call(path).extension(bearer(name, permission)).body(Body::empty()).unwrap()
    }

    fn refusal(response: &Response<Body>) -> Option<Status> {
        Status::from_header_map(response.headers())
    }

    #[tokio::test]
    async fn a_stream_counts_until_it_ends() {
        let service = layer(1, 0).layer(answering(|_| endless()));
        let send = || service.clone().oneshot(request("/a/B", "one", Publish));
        let stream = send().await.unwrap();
        assert_eq!(refusal(&send().await.unwrap()).expect("it was let in").code(), Code::ResourceExhausted);
        drop(stream);
        assert!(refusal(&send().await.unwrap()).is_none());
    }

    #[tokio::test]
    async fn a_call_that_was_read_to_its_end_counts_no_more() {
        let service = layer(1, 0).layer(answering(|_| ok()));
        for _ in 0..3 {
            let response = service.clone().oneshot(request("/a/B", "one", Publish)).await.unwrap();
            let (bytes, status) = read(response).await;
            assert_eq!((&bytes[..], status.unwrap().code()), (&b"hello"[..], Code::Ok));
        }
    }

    #[tokio::test]
    async fn a_cancelled_call_counts_no_more() {
        let service = layer(1, 0).layer(answering(|_| endless()));
        drop(service.clone().oneshot(request("/a/B", "one", Publish)));
        assert!(refusal(&service.oneshot(request("/a/B", "one", Publish)).await.unwrap()).is_none());
    }

    #[tokio::test]
    async fn a_caller_takes_its_share_and_leaves_room_to_others() {
        let service = layer(10, 0).layer(answering(|_| endless()));
        let mut held = Vec::new();
        let mut calls = async |name| loop {
            let response = service.clone().oneshot(request("/a/B", name, Publish)).await.unwrap();
            if let Some(status) = refusal(&response) {
                break status.message().to_owned();
            }
            held.push(response);
        };
        let greedy = calls("greedy").await;
        assert!(
            greedy.contains("token greedy has as many")
                && greedy.contains("may, 5:")
                && greedy.contains("10 (limits.calls)"),
            "{greedy}"
        );
        assert!(calls("second").await.contains("may, 3:"));
        assert!(calls("third").await.contains("may, 1:"));
    }

    #[tokio::test]
    async fn an_admin_gets_through_to_what_admins_do_and_nobody_else() {
        let service = layer(1, 0).admin_lane("/admin/", 2).layer(answering(|_| endless()));
        let _all = service.clone().oneshot(request("/a/B", "admin", Admin)).await.unwrap();
        let mut lane = Vec::new();
        for (path, permission, served) in [
            ("/a/B", Admin, false),
            ("/admin/Revoke", Publish, false),
            ("/admin/Revoke", Admin, true),
            ("/admin/Revoke", Admin, false),
        ] {
            let response = service.clone().oneshot(request(path, "admin", permission)).await.unwrap();
            assert_eq!(refusal(&response).is_none(), served, "{path} {permission:?}");
            lane.push(response);
        }
    }

    #[tokio::test]
    async fn what_has_no_token_passes() {
        let service = layer(1, 0).layer(answering(|_| endless()));
        let _all = service.clone().oneshot(request("/a/B", "one", Publish)).await.unwrap();
        let open = service.oneshot(call("/open/Check").body(Body::empty()).unwrap()).await.unwrap();
        assert!(refusal(&open).is_none());
    }
}
