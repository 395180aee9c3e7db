//! Quotas of token names: how many calls and how many streams each may have open.
//!
//! Streams count apart from other calls, so that a worker with all its subscriptions can still ack. Admins have no quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::{DEFAULT_QUOTA_KEY, FairShare, Owner, TokenQuota};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use super::held::Held;
use super::identity::Identity;
use super::refusal::{Refusable, Refusal};
use crate::limits::{FairSemaphore, Permit};

/// Refuses calls beyond their caller's quota.
#[derive(Clone, Debug)]
pub struct QuotaLayer(Arc<Counts>);

#[derive(Debug)]
struct Counts {
    quotas: BTreeMap<String, TokenQuota>,
    lasting: &'static [&'static str],
    calls: FairSemaphore<Owner>,
    streams: FairSemaphore<Owner>,
}

#[derive(Clone, Debug)]
pub struct WithQuota<S> {
    inner: S,
    counts: Arc<Counts>,
}

/// Calls to the paths in `lasting` are streams. Goes beneath authentication.
#[must_use]
pub fn layer(quotas: BTreeMap<String, TokenQuota>, lasting: &'static [&'static str]) -> QuotaLayer {
    let pool = || FairSemaphore::new(FairShare::default());
    QuotaLayer(Arc::new(Counts { quotas, lasting, calls: pool(), streams: pool() }))
}

impl Counts {
    /// None if no quota holds for the call.
    fn take(&self, request: &Request<Body>) -> Option<Result<Permit<Owner>, Refusal>> {
        let identity = request.extensions().get::<Arc<Identity>>().filter(|identity| !identity.is_admin())?;
        let quota = self.quotas.get(&identity.name).or_else(|| self.quotas.get(DEFAULT_QUOTA_KEY))?;
        let (things, pool, limit) = if self.lasting.contains(&request.uri().path()) {
            ("streams", &self.streams, quota.streams?)
        } else {
            ("calls", &self.calls, quota.calls?)
        };
        let refusal = || Refusal::OverQuota { name: identity.name.clone(), things, limit };
        Some(pool.try_acquire_capped(&identity.owner, limit).ok_or_else(refusal))
    }
}

impl<S> Layer<S> for QuotaLayer {
    type Service = WithQuota<S>;

    fn layer(&self, inner: S) -> WithQuota<S> {
        WithQuota { inner, counts: Arc::clone(&self.0) }
    }
}

impl<S> Service<Request<Body>> for WithQuota<S>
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
        match self.counts.take(&request).transpose() {
            Ok(share) => Refusable::passed(Held::new(self.inner.call(request), share)),
            Err(refusal) => Refusable::refused(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use tower::ServiceExt as _;

    use super::super::identity::Permission::{Admin, Consume};
    use super::super::testing::{answering, bearer, call, endless};
    use super::*;

    #[tokio::test]
    async fn each_name_has_its_own_quota_of_calls_and_of_streams() {
        let quotas = [("shop", Some(3), None), (DEFAULT_QUOTA_KEY, Some(2), Some(1))];
        let quotas = quotas.map(|(name, calls, streams)| (name.to_owned(), TokenQuota { calls, streams }));
        let service = layer(quotas.into(), &["/a/Stream"]).layer(answering(|_| endless()));
        // The second time, the calls of the first have ended.
        for _ in 0..2 {
            let mut open = Vec::new();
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
                        open.push(response);
                    }
                }
            }
        }
    }
}
