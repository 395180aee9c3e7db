//! Envoy in front of a server, as in a service mesh, with timeouts shortened for the test.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bbq_client::{Client, Profile, Transport, proto};
use bbq_harness::Server;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::process::Process;
use bbq_harness::within;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::Command;

/// Envoy resets a stream that is idle this long. Its default is five minutes.
const IDLE: Duration = Duration::from_secs(2);
/// Server flags that send heartbeats well within `IDLE`.
pub const HEARTBEATS: [&str; 2] = ["--set", "limits.stream_heartbeat_ms=300"];

/// A running Envoy. The server behind it may restart.
pub struct Envoy {
    _process: Process,
    directory: TempDir,
}

impl Envoy {
    pub async fn start(binary: &Path, server: &Server) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let address = non_ephemeral_address();
        let config = directory.path().join("envoy.json");
        std::fs::write(&config, configuration(server, address.port()).to_string()).unwrap();
        let profile = std::fs::read_to_string(server.profile_path()).unwrap();
        let proxied = profile.replace(&server.address.to_string(), &address.to_string());
        assert_ne!(profile, proxied, "the profile names the server's address");
        // The profile's `ca` path is relative to the profile.
        std::fs::copy(server.data().join("ca.pem"), directory.path().join("ca.pem")).unwrap();
        std::fs::write(directory.path().join("client.toml"), proxied).unwrap();
        let mut command = Command::new(binary);
        command.arg("-c").arg(&config).args([
            "--concurrency",
            "1",
            "--disable-hot-restart",
            "--log-level",
            "info",
        ]);
        let process = Process::spawn(command);
        process.stderr.contains("starting main dispatch loop").await;
        Self { _process: process, directory }
    }

    /// Checks that a worker keeps a job that outlasts Envoy's idle timeout.
    pub async fn keeps_a_long_job(&self, direct: &Client) {
        direct.create_queue("quiet", proto::QueueSettings::default()).await.unwrap();
        direct.publish("quiet", "a long job").await.unwrap();
        let profile = Profile { transport: Transport::Http2, ..Profile::load(self.profile_path()).unwrap() };
        let worker = within("a connection", Client::connect(profile)).await.unwrap();
        let mut subscription = within("a subscription", worker.subscribe("quiet").start()).await.unwrap();
        let job = within("the job", subscription.next()).await.unwrap().unwrap();
        let others = within("a response", direct.receive("quiet", 1, 2 * IDLE, None)).await.unwrap();
        assert_eq!(others.len(), 0, "another consumer got the job");
        job.ack().await.unwrap();
    }

    /// The admin's profile, pointing at Envoy.
    pub fn profile_path(&self) -> PathBuf {
        self.directory.path().join("client.toml")
    }
}

/// Envoy terminates TLS with the server's own certificate, so clients need no other root.
fn configuration(server: &Server, port: u16) -> Value {
    let file = |name: &str| json!({ "filename": server.data().join(name) });
    let socket = |port: u16| json!({ "socket_address": { "address": "127.0.0.1", "port_value": port } });
    let of_type = |name: &str, mut value: Value| {
        value["@type"] = json!(format!("type.googleapis.com/envoy.extensions.{name}"));
        value
    };
    let tls = |name: &str, common: Value| {
        let typed =
            of_type(&format!("transport_sockets.tls.v3.{name}"), json!({ "common_tls_context": common }));
        json!({ "name": "tls", "typed_config": typed })
    };
    let certificate = json!({ "certificate_chain": file("server.pem"), "private_key": file("server.key") });
    let downstream =
        tls("DownstreamTlsContext", json!({ "alpn_protocols": ["h2"], "tls_certificates": [certificate] }));
    let upstream = tls(
        "UpstreamTlsContext",
        json!({ "alpn_protocols": ["h2"], "validation_context": { "trusted_ca": file("ca.pem") } }),
    );
    // A route's timeout covers the whole response, and a subscription never ends.
    let route = json!({ "match": { "prefix": "/" }, "route": { "cluster": "bbq", "timeout": "0s" } });
    let http = json!({
        "stat_prefix": "bbq",
        "codec_type": "HTTP2",
        "stream_idle_timeout": format!("{}s", IDLE.as_secs()),
        "route_config": { "virtual_hosts": [{ "name": "bbq", "domains": ["*"], "routes": [route] }] },
        "http_filters": [{
            "name": "router",
            "typed_config": of_type("filters.http.router.v3.Router", json!({})),
        }],
    });
    let manager = of_type("filters.network.http_connection_manager.v3.HttpConnectionManager", http);
    let protocol = of_type(
        "upstreams.http.v3.HttpProtocolOptions",
        json!({ "explicit_http_config": { "http2_protocol_options": {} } }),
    );
    let endpoint = json!({ "endpoint": { "address": socket(server.address.port()) } });
    json!({ "static_resources": {
        "listeners": [{
            "address": socket(port),
            "filter_chains": [{
                "transport_socket": downstream,
                "filters": [{ "name": "http", "typed_config": manager }],
            }],
        }],
        "clusters": [{
            "name": "bbq",
            "connect_timeout": "1s",
            "load_assignment": { "cluster_name": "bbq", "endpoints": [{ "lb_endpoints": [endpoint] }] },
            "transport_socket": upstream,
            "typed_extension_protocol_options": {
                "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": protocol,
            },
        }],
    } })
}
