//! Load shedding: limits the calls in flight. Tokens with the same name count as one caller. A caller may
//! hold at most as many permits as remain free, so a lone caller gets half of the limit. This is its *fair
//! share*.
//!
//! Excess calls are rejected immediately instead of being queued, which would only hide the overload. A
//! stream counts until it ends. The layer must be inside the authentication layer; calls without a token are
//! limited by [`unauthenticated_calls`](super::unauthenticated_calls) instead.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::{FairShare, Owner};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use bbq_api::rejection::{MaybeRejected, Rejection, SharedLimit};
use bbq_auth::identity::Identity;
use bbq_limits::{FairSemaphore, Permit};
use bbq_transport::body::Guarded;

/// Limits the calls in flight across all services and connections.
#[derive(Clone, Debug)]
pub struct ShedLayer {
    calls: FairSemaphore<Owner>,
    /// A path prefix, and the extra permits that are reserved for admins' calls to paths with that prefix.
    admin_reserve: Option<(&'static str, FairSemaphore<Owner>)>,
}

#[derive(Clone, Debug)]
pub struct Shed<S> {
    inner: S,
    layer: ShedLayer,
}

/// Shares `limit` calls between callers. Each caller is guaranteed `minimum` calls even beyond the limit,
/// which is safe because all these callers are authenticated.
#[must_use]
pub fn layer(limit: usize, minimum: u64) -> ShedLayer {
    ShedLayer { calls: fair_semaphore(limit, minimum), admin_reserve: None }
}

fn fair_semaphore(limit: usize, minimum: u64) -> FairSemaphore<Owner> {
    FairSemaphore::new(FairShare::new(u64::try_from(limit).unwrap_or(u64::MAX)).with_minimum(minimum))
}

impl ShedLayer {
    /// Reserves `limit` extra calls for admins on paths that start with `prefix`, so that an overload cannot
    /// lock out the operator who is trying to fix it.
    #[must_use]
    pub fn with_admin_reserve(self, prefix: &'static str, limit: usize) -> Self {
        Self { admin_reserve: Some((prefix, fair_semaphore(limit, 0))), ..self }
    }

    /// Acquires a permit for the call. Returns `None` for an unauthenticated call.
    fn acquire_permit(&self, request: &Request<Body>) -> Result<Option<Permit<Owner>>, Rejection> {
        let Some(identity) = request.extensions().get::<Arc<Identity>>() else { return Ok(None) };
        let owner = &identity.owner;
        let usage = match self.calls.try_acquire(owner, 1) {
            Ok(permit) => return Ok(Some(permit)),
            Err(usage) => usage,
        };
        if let Some((prefix, reserve)) = &self.admin_reserve
            && request.uri().path().starts_with(prefix)
            && identity.is_admin()
            && let Ok(permit) = reserve.try_acquire(owner, 1)
        {
            return Ok(Some(permit));
        }
        Err(Rejection::ShareExceeded { limit: SharedLimit::CALLS, owner: owner.clone(), usage })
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
    type Future = MaybeRejected<Guarded<S::Future, Permit<Owner>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match self.layer.acquire_permit(&request) {
            Ok(permit) => MaybeRejected::forwarded(Guarded::new(self.inner.call(request), permit)),
            Err(rejection) => MaybeRejected::rejected(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, ok, read, responding};
    use super::*;
    use bbq_auth::identity::Permission::{self, Admin, Publish};

    fn request(path: &str, name: &str, permission: Permission) -> Request<Body> {
        call(path).extension(bearer(name, permission)).body(Body::empty()).unwrap()
    }

    fn rejection(response: &Response<Body>) -> Option<Status> {
        Status::from_header_map(response.headers())
    }

    #[tokio::test]
    async fn a_stream_counts_until_it_ends() {
        let service = layer(1, 0).layer(responding(|_| endless()));
        let send = || service.clone().oneshot(request("/a/B", "one", Publish));
        let stream = send().await.unwrap();
        assert_eq!(
            rejection(&send().await.unwrap()).expect("the call was admitted").code(),
            Code::ResourceExhausted
        );
        drop(stream);
        assert!(rejection(&send().await.unwrap()).is_none());
    }

    #[tokio::test]
    async fn a_finished_call_releases_its_permit() {
        let service = layer(1, 0).layer(responding(|_| ok()));
        for _ in 0..3 {
            let response = service.clone().oneshot(request("/a/B", "one", Publish)).await.unwrap();
            let (bytes, status) = read(response).await;
            assert_eq!((&bytes[..], status.unwrap().code()), (&b"hello"[..], Code::Ok));
        }
    }

    #[tokio::test]
    async fn a_cancelled_call_releases_its_permit() {
        let service = layer(1, 0).layer(responding(|_| endless()));
        drop(service.clone().oneshot(request("/a/B", "one", Publish)));
        assert!(rejection(&service.oneshot(request("/a/B", "one", Publish)).await.unwrap()).is_none());
    }

    #[tokio::test]
    async fn each_caller_is_limited_to_its_fair_share() {
        let service = layer(10, 0).layer(responding(|_| endless()));
        let mut held = Vec::new();
        let mut calls = async |name| loop {
            let response = service.clone().oneshot(request("/a/B", name, Publish)).await.unwrap();
            if let Some(status) = rejection(&response) {
                break status.message().to_owned();
            }
            held.push(response);
        };
        let greedy = calls("greedy").await;
        assert!(
            greedy.contains("token greedy has reached") && greedy.contains("holds 5 of 10 (memory)"),
            "{greedy}"
        );
        assert!(calls("second").await.contains("holds 3 of"));
        assert!(calls("third").await.contains("holds 1 of"));
    }

    #[tokio::test]
    async fn the_reserve_admits_only_admins_on_admin_paths() {
        let service = layer(1, 0).with_admin_reserve("/admin/", 2).layer(responding(|_| endless()));
        let _only_permit = service.clone().oneshot(request("/a/B", "admin", Admin)).await.unwrap();
        let mut reserve = Vec::new();
        for (path, permission, served) in [
            ("/a/B", Admin, false),
            ("/admin/Revoke", Publish, false),
            ("/admin/Revoke", Admin, true),
            ("/admin/Revoke", Admin, false),
        ] {
            let response = service.clone().oneshot(request(path, "admin", permission)).await.unwrap();
            assert_eq!(rejection(&response).is_none(), served, "{path} {permission:?}");
            reserve.push(response);
        }
    }

    #[tokio::test]
    async fn unauthenticated_calls_pass_through() {
        let service = layer(1, 0).layer(responding(|_| endless()));
        let _only_permit = service.clone().oneshot(request("/a/B", "one", Publish)).await.unwrap();
        let public_call = service.oneshot(call("/open/Check").body(Body::empty()).unwrap()).await.unwrap();
        assert!(rejection(&public_call).is_none());
    }
}
