//! Keeps consumers from multiplying while memory is low.
//!
//! A consumer's call lasts, and so does its memory. While [`MemoryPressure`] says that memory is low, a
//! caller that already has a few such calls gets no more. Acks and all other calls pass, so that the
//! existing consumers can free memory.

use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_types::{FairShare, Owner};
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service};

use bbq_api::rejection::{MaybeRejected, Rejection};
use bbq_auth::identity::Identity;
use bbq_limits::{FairSemaphore, MemoryPressure, Permit};
use bbq_transport::body::Guarded;

const CONSUMER_PATHS: [&str; 2] = ["/bbq.v1.QueueService/Subscribe", "/bbq.v1.QueueService/Receive"];

/// The number of consumers that each caller may have however low memory is.
const CONSUMERS_GUARANTEED: u64 = 16;

/// Counts the consumers of each caller. Clones share the counts.
#[derive(Clone, Debug)]
pub struct ConsumersLayer {
    calls: FairSemaphore<Owner>,
    pressure: MemoryPressure,
}

#[derive(Clone, Debug)]
pub struct Consumers<S> {
    inner: S,
    layer: ConsumersLayer,
}

/// Refuses further consumers while `pressure` says that memory is low.
#[must_use]
pub fn layer(pressure: MemoryPressure) -> ConsumersLayer {
    ConsumersLayer { calls: FairSemaphore::new(FairShare::default()), pressure }
}

impl ConsumersLayer {
    /// Admits a call of `owner` to `path`. A consumer must keep the permit until its response ends.
    ///
    /// # Errors
    /// If the call is a consumer, memory is low, and `owner` has enough of them.
    pub fn admit(&self, path: &str, owner: &Owner) -> Result<Option<Permit<Owner>>, Rejection> {
        if !CONSUMER_PATHS.contains(&path) {
            return Ok(None);
        }
        let Err(low) = self.pressure.check() else {
            return Ok(self.calls.try_acquire_capped(owner, u64::MAX));
        };
        let permit = self.calls.try_acquire_capped(owner, CONSUMERS_GUARANTEED);
        permit.map(Some).ok_or_else(|| Rejection::NoMemoryForMore {
            resource: "consumers",
            owner: owner.clone(),
            low,
        })
    }
}

impl<S> Layer<S> for ConsumersLayer {
    type Service = Consumers<S>;

    fn layer(&self, inner: S) -> Consumers<S> {
        Consumers { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Consumers<S>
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
        let identity = request.extensions().get::<Arc<Identity>>();
        match identity.map_or(Ok(None), |identity| self.layer.admit(request.uri().path(), &identity.owner)) {
            Ok(permit) => MaybeRejected::forwarded(Guarded::new(self.inner.call(request), permit)),
            Err(rejection) => MaybeRejected::rejected(rejection),
        }
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::MemoryBudget;
    use tonic::Status;
    use tower::ServiceExt as _;

    use super::super::testing::{bearer, call, endless, responding};
    use super::*;
    use bbq_auth::identity::Permission::Consume;

    #[tokio::test]
    async fn low_memory_refuses_only_further_consumers_of_a_caller_that_has_many() {
        let pressure = MemoryPressure::new(MemoryBudget::MIN);
        let service = layer(pressure.clone()).layer(responding(|_| endless()));
        let send = async |path: &str, name: &str| {
            let request = call(path).extension(bearer(name, Consume)).body(Body::empty()).unwrap();
            let response = service.clone().oneshot(request).await.unwrap();
            Status::from_header_map(response.headers()).map_or(Ok(response), |status| Err(status.to_string()))
        };
        let [subscribe, receive] = CONSUMER_PATHS;
        let mut held = Vec::new();
        for _ in 0..=CONSUMERS_GUARANTEED {
            held.push(send(subscribe, "many").await.unwrap());
        }
        pressure.record(MemoryBudget::MIN.total());
        assert!(send(receive, "many").await.unwrap_err().contains("`memory`"));
        send("/bbq.v1.QueueService/Ack", "many").await.unwrap();
        send(subscribe, "other").await.unwrap();
        held.truncate(held.len() - 2);
        send(subscribe, "many").await.unwrap();
    }
}
