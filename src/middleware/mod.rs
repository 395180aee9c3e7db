//! The tower layers that every call passes through before it reaches a service.
//!
//! The order, outermost first, is [`span`], [`metrics`], [`deadline`], [`auth`], [`revocation`],
//! [`admission`] and [`upload`]. `server/stack.rs` stacks them on the leader. Before them, on the node that has
//! received the call, [`content_type`] turns Connect into gRPC, [`proxy`] reads a forwarded certificate,
//! [`compression`] inflates a request, and `cluster/router.rs` finds the leader.
//!
//! Invariants: a layer rejects a call by responding with a [`Rejection`](bbq_api::rejection::Rejection), never with a service
//! error. Per-call state (a permit, a gauge, a timer) moves into the response body, so it covers whole
//! streams.

pub mod abort;
pub mod admission;
pub mod auth;
pub mod compression;
pub mod content_type;
pub mod deadline;
pub mod metrics;
pub mod proxy;
pub mod revocation;
pub mod span;
pub mod upload;

#[cfg(test)]
mod testing;

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    use bbq_auth::identity::{Grant, Permission, QueuePattern};
    use bbq_auth::tokens::TokenTable;
    use tonic::body::Body;
    use tower::{ServiceBuilder, ServiceExt as _};

    use super::admission::AdmissionSettings;
    use super::testing::{call, generous_admission, ok, read, responding};
    use super::{admission, auth, deadline, metrics, span, upload};

    #[tokio::test]
    async fn the_layers_compose() {
        let table = Arc::new(TokenTable::default());
        let grant = Grant { permission: Permission::Publish, queues: QueuePattern::All };
        let (_, secret) =
            table.commit(table.plan_create("test", vec![grant], None, SystemTime::UNIX_EPOCH).unwrap());
        let stack = ServiceBuilder::new()
            .layer(span::layer())
            .layer(metrics::layer(&["/a/B"]))
            .layer(deadline::layer())
            .layer(auth::layer(
                Arc::new(bbq_auth::Authenticator { table, jwts: None, clock: || SystemTime::UNIX_EPOCH }),
                &[],
            ))
            .layer(admission::layer(AdmissionSettings {
                permissions: &[("/a/B", &[Permission::Publish])],
                ..generous_admission()
            }))
            .layer(upload::layer(
                upload::UploadLimits { request_bytes: 1, idle: Duration::from_secs(1) },
                bbq_api::buffers::BufferPool::new(10, generous_admission().pressure).into(),
            ))
            .service(responding(|_| ok()));
        let request = call("/a/B").header("grpc-timeout", "1H");
        let authorized = request.header("authorization", format!("Bearer {}", secret.expose()));
        let response = stack.clone().oneshot(authorized.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(&read(response).await.0[..], b"hello");
        let rejected = stack.oneshot(call("/a/B").body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(rejected.headers()["grpc-status"], "16");
    }
}
