//! The generated gRPC clients over a plain HTTP/2 channel, for tests that must bypass `bbq-client`.

use std::net::SocketAddr;

use bbq_client::Profile;
use bbq_client::proto::admin_service_client::AdminServiceClient;
use bbq_client::proto::cluster_service_client::ClusterServiceClient;
use bbq_client::proto::queue_service_client::QueueServiceClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt as _;

use super::server::Server;
use super::waiting::within;

/// Sends a token with each call.
#[derive(Clone)]
pub struct Bearer(Option<MetadataValue<Ascii>>);

/// A channel whose calls carry a token.
pub type AuthChannel = InterceptedService<Channel, Bearer>;

/// The services of one server.
#[derive(Clone)]
pub struct Raw {
    pub queues: QueueServiceClient<AuthChannel>,
    pub admin: AdminServiceClient<AuthChannel>,
    pub cluster: ClusterServiceClient<AuthChannel>,
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// Connects with HTTP/2 over TLS, without a token.
pub async fn channel(server: &Server) -> Channel {
    channel_at(server, server.address).await
}

/// Like [`channel`], through another address such as a relay's.
pub async fn channel_at(server: &Server, address: SocketAddr) -> Channel {
    within("a connection", endpoint(server, address).connect()).await.expect("the server accepts connections")
}

/// Returns an endpoint at `address` that trusts the server's CA.
pub fn endpoint(server: &Server, address: SocketAddr) -> Endpoint {
    endpoint_with(server, address, ClientTlsConfig::new())
}

/// Like [`endpoint`], with extra TLS settings such as a client certificate.
pub fn endpoint_with(server: &Server, address: SocketAddr, tls: ClientTlsConfig) -> Endpoint {
    let ca = std::fs::read(server.data().join("ca.pem")).expect("the server generated a CA");
    let tls = tls.ca_certificate(Certificate::from_pem(ca)).domain_name("localhost");
    let endpoint = Endpoint::from_shared(format!("https://{address}")).expect("an address is a URL");
    endpoint.tls_config(tls).expect("a valid CA certificate")
}

impl Raw {
    /// Connects with the admin token.
    pub async fn connect(server: &Server) -> Self {
        let Profile { token, .. } = server.profile();
        Self::with_token(server, &token.expect("the admin has a token")).await
    }

    pub async fn with_token(server: &Server, token: &str) -> Self {
        Self::over(&channel(server).await, token)
    }

    /// Uses an existing channel.
    pub fn over(channel: &Channel, token: &str) -> Self {
        let value = format!("Bearer {token}");
        let bearer = Bearer(Some(value.parse().expect("a token is ASCII")));
        let authorized = || InterceptedService::new(channel.clone(), bearer.clone());
        Self {
            queues: QueueServiceClient::new(authorized()),
            admin: AdminServiceClient::new(authorized()),
            cluster: ClusterServiceClient::new(authorized()),
        }
    }
}

/// Asserts that a call failed and returns its code, reason, invalid field (or `""`) and message.
#[track_caller]
pub fn expect_status<T>(outcome: Result<T, Status>) -> (Code, String, String, String) {
    let Err(status) = outcome else { panic!("the call succeeded") };
    let details = status.get_error_details();
    let reason = details.error_info().map_or_default(|info| info.reason.clone());
    let field = details.bad_request().and_then(|bad| bad.field_violations.first());
    let field = field.map_or_default(|violation| violation.field.clone());
    (status.code(), reason, field, status.message().to_owned())
}

/// Asserts `INVALID_ARGUMENT`, with the field `expected` named in both the details and the message.
#[track_caller]
pub fn assert_invalid_field<T>(outcome: Result<T, Status>, expected: &str) {
    assert_field_error(outcome, "INVALID_FIELD", expected);
}

/// Like [`assert_invalid_field`], for a field or value that the server does not know.
#[track_caller]
pub fn assert_unknown_field<T>(outcome: Result<T, Status>, expected: &str) {
    assert_field_error(outcome, "UNKNOWN_FIELD", expected);
}

#[track_caller]
fn assert_field_error<T>(outcome: Result<T, Status>, expected_reason: &str, expected: &str) {
    let (code, reason, field, message) = expect_status(outcome);
    assert_eq!((code, reason.as_str()), (Code::InvalidArgument, expected_reason), "{expected}: {message}");
    assert_eq!(field, expected, "{message}");
    assert!(message.starts_with(expected), "{message}");
}
