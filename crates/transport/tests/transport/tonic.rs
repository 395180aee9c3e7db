//! A stock tonic service (gRPC health) behind both transports.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::sync::Arc;

use bbq_transport::h2::{self, H2Settings, PlainListener};
use bbq_transport::h3::{self, H3Settings};
use bbq_transport::quic::{self, QuicSettings};
use bbq_transport::{Drain, ListenerEnv, NoopObserver};
use tonic::service::Routes;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::support::client::{Raw, response_frames};
use crate::support::frames::{self, DATA};
use crate::support::{Server, within};

const CHECK: &str = "/grpc.health.v1.Health/Check";
const WATCH: &str = "/grpc.health.v1.Health/Watch";

fn health() -> (Routes, tonic_health::server::HealthReporter) {
    let (reporter, service) = tonic_health::server::health_reporter();
    (Routes::new(service).prepare(), reporter)
}

/// The gRPC length prefix of an empty message.
const EMPTY: [u8; 5] = [0; 5];

#[tokio::test]
async fn tonic_is_served_over_http_3() {
    // Only for its certificate, which the test client trusts.
    let (mut server, _events) = Server::start();
    let (routes, _reporter) = health();
    let endpoint =
        quic::bind("127.0.0.1:0".parse().unwrap(), &server.identity, &QuicSettings::default()).unwrap();
    server.address = endpoint.local_addr().unwrap();
    let drain = Drain::new();
    let serving = h3::serve(
        endpoint,
        server.identity.clone(),
        routes,
        H3Settings::default(),
        ListenerEnv::new(drain.clone(), Arc::new(NoopObserver)),
    );
    let served = tokio::spawn(serving);

    let raw = Raw::connect(&server).await;
    let mut recv = raw.send_all(&[frames::call(CHECK), frames::data(&EMPTY)].concat()).await;
    let response = response_frames(&mut recv).await;
    // Field 1 is 1: SERVING.
    assert_eq!(response[1], (DATA, vec![0, 0, 0, 0, 2, 8, 1]));

    // Cancelling an idle tonic stream must end it, or the drain would wait for it.
    let mut watching = raw.send_all(&[frames::call(WATCH), frames::data(&EMPTY)].concat()).await;
    within("the first message", watching.read_exact(&mut [0; 16])).await.unwrap();
    watching.stop(0_u32.into()).unwrap();
    drain.begin();
    within("the end", served).await.unwrap();
}

#[tokio::test]
async fn tonic_is_served_over_http_2() {
    let listener = PlainListener::tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.address().unwrap();
    let (routes, reporter) = health();
    let drain = Drain::new();
    let serving = h2::serve_plain(
        listener,
        routes,
        H2Settings::default(),
        ListenerEnv::new(drain.clone(), Arc::new(NoopObserver)),
    );
    let served = tokio::spawn(serving);
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut client = HealthClient::new(within("a connection", endpoint.connect()).await.unwrap());
    let response = client.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(response.status(), ServingStatus::Serving);
    let mut watching = client.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(watching.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    reporter.set_service_status("", tonic_health::ServingStatus::NotServing).await;
    assert_eq!(watching.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    drop(watching);
    drain.begin();
    within("the end", served).await.unwrap();
}
