//! OpenTelemetry's variables, against a collector that requires TLS with a client certificate.

use bbq_client::proto;
use bbq_harness::authority::{CertificateAuthority, HOUR};
use bbq_harness::raw::{Raw, channel};
use bbq_harness::{Setup, within};
use tokio::sync::mpsc;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

/// Returns the collector's URL, and a message for each export.
fn start_collector(ca: &CertificateAuthority) -> (String, mpsc::UnboundedReceiver<()>) {
    ca.issue("collector.pem", "127.0.0.1", HOUR);
    let pem = std::fs::read(ca.path("collector.pem")).unwrap();
    let tls = ServerTlsConfig::new().identity(Identity::from_pem(&pem, &pem));
    let tls = tls.client_ca_root(Certificate::from_pem(ca.pem()));
    let (exported, exports) = mpsc::unbounded_channel();
    let routes = axum::Router::new().fallback(async move || _ = exported.send(()));
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("https://{}", incoming.local_addr().unwrap());
    let server = tonic::transport::Server::builder().tls_config(tls).unwrap().add_routes(routes.into());
    tokio::spawn(server.serve_with_incoming(incoming));
    (url, exports)
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_go_to_a_collector_with_a_private_ca_unless_the_sdk_is_disabled() {
    let ca = CertificateAuthority::new("ours");
    ca.issue("client.pem", "bbq.example.com", HOUR);
    let (url, mut exports) = start_collector(&ca);
    for is_disabled in [true, false] {
        let mut setup = Setup::new().args(&[&format!("--set=tracing.otlp_endpoint={url}")]);
        setup = setup.env("OTEL_SDK_DISABLED", if is_disabled { "TRUE" } else { "false" });
        for (name, file) in
            [("CERTIFICATE", "ca.pem"), ("CLIENT_CERTIFICATE", "client.pem"), ("CLIENT_KEY", "client.pem")]
        {
            setup = setup.env(&format!("OTEL_EXPORTER_OTLP_{name}"), ca.path(file).to_str().unwrap());
        }
        let mut server = setup.start().await;
        let mut request = tonic::Request::new(proto::GetServerRequest {});
        let parent = format!("00-{}-{}-01", "1".repeat(32), "2".repeat(16));
        request.metadata_mut().insert("traceparent", parent.parse().unwrap());
        let mut admin = Raw::over(&channel(&server).await, &server.profile().token.unwrap()).admin;
        admin.get_server(request).await.unwrap();
        if is_disabled {
            // A stop flushes the spans.
            server.stop().await;
            assert!(exports.is_empty());
        } else {
            within("an export", exports.recv()).await.unwrap();
        }
    }
}
