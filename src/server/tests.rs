//! Tests of the whole service stack, without a network.

use std::path::Path;
use std::sync::Arc;

use bbq_api::proto;
use bbq_auth::identity::{Grant, Permission, QueuePattern};
use bbq_auth::tokens::TokenTable;
use bbq_broker::Handle;
use bbq_transport::tls::GeneratedCertificate;
use bbq_transport::{PeerInfo, Transport};
use bbq_types::{Content, QueueSettings};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tonic::body::Body;
use tower::ServiceExt as _;

use super::{stack, tokens};
use crate::cluster::{Cluster, ClusterAdmin, Hooks, NodeContext, PeerConnections, Stack};
use crate::config::Config;
use crate::service::{ClusterServer, Services};

struct Rig {
    stack: Stack,
    handle: Handle,
    secret: String,
}

impl Rig {
    async fn start(dir: &Path) -> Self {
        let config = Config { data_dir: dir.to_owned(), ..Config::default() };
        let opened = bbq_store::open(dir, &config.store).unwrap();
        let (handle, broker) = bbq_broker::start(opened, config.broker.clone()).unwrap();
        tokio::spawn(broker.run());
        let table = Arc::new(TokenTable::default());
        let all = Grant { permission: Permission::Admin, queues: QueuePattern::All };
        let plan = table.plan_create("test", vec![all], None, crate::service::tokens::now()).unwrap();
        handle.change_tokens(plan.changes).await.unwrap();
        let (_, secret) = plan.result;
        let authenticator =
            tokens::start_authenticator(&config, Arc::clone(&table), &mut tokio::task::JoinSet::new());
        let shared =
            super::Tokens::new(Arc::clone(&authenticator), handle.clone(), std::time::Duration::ZERO);
        let services = Services::new(handle.clone(), config.limits.clone(), shared);
        let home =
            NodeContext { config: Arc::new(config.clone()), listen: config.listen, founding_offer: None };
        let hooks = Hooks {
            build_stack: Box::new(|_, _| unreachable!("the test never starts the cluster")),
            on_addresses: Box::new(|_| ()),
            certificate: Arc::new(GeneratedCertificate::for_member(dir, &[])),
        };
        let cluster = ClusterServer::new(Arc::new(ClusterAdmin(Cluster::new(
            home,
            PeerConnections::new(&config, None),
            Arc::clone(&authenticator),
            hooks,
        ))));
        let uploads =
            stack::upload_layer(&config, crate::middleware::upload::MemoryPressure::new(config.budget));
        let stack = stack::build(&config, (&services, cluster), authenticator, Vec::new(), uploads);
        Self { stack, handle, secret: secret.expose().to_owned() }
    }

    async fn receive(&self) -> Response<Body> {
        let message = proto::ReceiveRequest { queue: "jobs".into(), max_messages: 10, ..Default::default() };
        let mut body = BytesMut::new();
        body.put_u8(0);
        body.put_u32(u32::try_from(message.encoded_len()).unwrap());
        message.encode(&mut body).unwrap();
        let request = Request::post("/bbq.v1.QueueService/Receive")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("authorization", format!("Bearer {}", self.secret))
            .extension(PeerInfo::new(None, Transport::H2c))
            .body(Body::new(Full::new(body.freeze())))
            .unwrap();
        self.stack.clone().oneshot(request).await.unwrap()
    }

    async fn leased(&self) -> u64 {
        self.handle.show("jobs".parse().unwrap()).await.unwrap().depth.leased
    }
}

/// If the caller disconnects before the response is sent, its messages must be requeued.
#[tokio::test]
async fn a_receive_keeps_its_leases_only_if_the_response_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path()).await;
    rig.handle.create("jobs".parse().unwrap(), QueueSettings::default()).await.unwrap();
    rig.handle.publish("jobs".parse().unwrap(), vec![Content(Bytes::new())]).await.unwrap();

    let response = rig.receive().await;
    assert_eq!(rig.leased().await, 1);
    drop(response);
    assert_eq!(rig.leased().await, 0, "dropping the response releases the leases");

    let trailers = rig.receive().await.collect().await.unwrap().trailers().cloned().unwrap();
    assert_eq!(trailers["grpc-status"], "0");
    assert_eq!(rig.leased().await, 1, "reading the response keeps the leases");
}
