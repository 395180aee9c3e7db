//! Enforces `[quotas.tokens]`: the number of concurrent calls and streams per token name.
//!
//! Streams and unary calls are counted separately, so that a worker at its stream quota can still ack. Admins
//! are exempt. A quota that is lowered ends no call or stream; it only refuses new ones.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::{DEFAULT_QUOTA_KEY, FairShare, Owner, Reloadable, TokenQuotas};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use bbq_api::rejection::{MaybeRejected, Rejection};
use bbq_auth::identity::Identity;
use bbq_limits::{FairSemaphore, Permit};
use bbq_transport::body::Guarded;

/// Rejects calls that exceed the caller's quota.
#[derive(Clone, Debug)]
pub struct QuotaLayer(Arc<QuotaUsage>);

#[derive(Debug)]
struct QuotaUsage {
    quotas: Reloadable<TokenQuotas>,
    streaming_paths: &'static [&'static str],
    calls: FairSemaphore<Owner>,
    streams: FairSemaphore<Owner>,
}

#[derive(Clone, Debug)]
pub struct WithQuota<S> {
    inner: S,
    usage: Arc<QuotaUsage>,
}

/// Calls to `streaming_paths` count as streams. Must be inside the authentication layer.
#[must_use]
pub fn layer(quotas: Reloadable<TokenQuotas>, streaming_paths: &'static [&'static str]) -> QuotaLayer {
    let new_semaphore = || FairSemaphore::new(FairShare::default());
    QuotaLayer(Arc::new(QuotaUsage {
        quotas,
        streaming_paths,
        calls: new_semaphore(),
        streams: new_semaphore(),
    }))
}

impl QuotaUsage {
    /// Returns `None` if the call is not counted.
    fn acquire_permit(&self, request: &Request<Body>) -> Option<Result<Permit<Owner>, Rejection>> {
        let identity = request.extensions().get::<Arc<Identity>>().filter(|identity| !identity.is_admin())?;
        let quotas = self.quotas.get();
        let quota = quotas.get(&identity.name).or_else(|| quotas.get(DEFAULT_QUOTA_KEY));
        let quota = quota.copied().unwrap_or_default();
        let (resource, semaphore, limit) = if self.streaming_paths.contains(&request.uri().path()) {
            // Streams are counted even without a quota, because they may outlast a reload that sets one.
            ("streams", &self.streams, quota.streams.unwrap_or(u64::MAX))
        } else {
            ("calls", &self.calls, quota.calls?)
        };
        let rejection = || Rejection::OverQuota { name: identity.name.clone(), resource, limit };
        Some(semaphore.try_acquire_capped(&identity.owner, limit).ok_or_else(rejection))
    }
}

impl<S> Layer<S> for QuotaLayer {
    type Service = WithQuota<S>;

    fn layer(&self, inner: S) -> WithQuota<S> {
        WithQuota { inner, usage: Arc::clone(&self.0) }
    }
}

impl<S> Service<Request<Body>> for WithQuota<S>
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
        match self.usage.acquire_permit(&request).transpose() {
            Ok(permit) => MaybeRejected::forwarded(Guarded::new(self.inner.call(request), permit)),
            Err(rejection) => MaybeRejected::rejected(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::TokenQuota;
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, responding};
    use super::*;
    use bbq_auth::identity::Permission::{Admin, Consume};

    #[tokio::test]
    async fn each_name_has_its_own_quota_of_calls_and_of_streams() {
        let quotas = [("shop", Some(3), None), (DEFAULT_QUOTA_KEY, Some(2), Some(1))];
        let quotas = quotas.map(|(name, calls, streams)| (name.to_owned(), TokenQuota { calls, streams }));
        let service = layer(Reloadable::new(quotas.into()), &["/a/Stream"]).layer(responding(|_| endless()));
        // The second round checks that the first released its permits.
        for _ in 0..2 {
            let mut open_calls = Vec::new();
            for (name, permission, expected) in [
                ("shop", Consume, [3, 5]),
                ("a", Consume, [2, 1]),
                ("b", Consume, [2, 1]),
                ("c", Admin, [5, 5]),
            ] {
                for (path, expected) in ["/a/Call", "/a/Stream"].into_iter().zip(expected) {
                    for number in 1..=5 {
                        let request = call(path).extension(bearer(name, permission)).body(Body::empty());
                        let response = service.clone().oneshot(request.unwrap()).await.unwrap();
                        assert_eq!(
                            response.headers().contains_key("grpc-status"),
                            number > expected,
                            "{name} {path}"
                        );
                        open_calls.push(response);
                    }
                }
            }
        }
    }
}
