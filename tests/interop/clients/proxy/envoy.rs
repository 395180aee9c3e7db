//! Envoy with an idle timeout that is shortened for the tests.

use std::time::Duration;

use bbq_harness::pages::tool;
use serde_json::{Value, json};
use tokio::process::Command;

use super::{Behaviour, ERROR_PAGE, Setup, envoy_binary};

/// Envoy resets a stream that is idle this long. Its default is five minutes.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The server's setting that keeps a stream from being idle for [`IDLE_TIMEOUT`].
pub const STREAM_KEEP_ALIVE: &str = "limits.stream_keep_alive_ms=300";

/// Writes the configuration, and returns the command that runs it.
pub fn command(setup: &Setup, behaviour: Behaviour) -> Command {
    let path = setup.file("envoy.json");
    std::fs::write(&path, configuration(setup, behaviour).to_string()).unwrap();
    let binary = envoy_binary().unwrap_or_else(|| tool("envoy"));
    let mut command = Command::new(binary);
    command.arg("-c").arg(path).args(["--concurrency", "1", "--disable-hot-restart"]);
    command.args(["--log-level", "error", "--file-flush-interval-msec", "50"]);
    command
}

fn configuration(setup: &Setup, behaviour: Behaviour) -> Value {
    let file = |name: &str| json!({ "filename": setup.certificates.join(name) });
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
    let forward = json!({ "match": { "prefix": "/" }, "route": { "cluster": "bbq", "timeout": "0s" } });
    let answer = |prefix: &str, status: u16| {
        let response = json!({ "status": status, "body": { "inline_string": ERROR_PAGE } });
        json!({ "match": { "prefix": prefix }, "direct_response": response })
    };
    let mut routes = vec![forward];
    let router = of_type("filters.http.router.v3.Router", json!({}));
    let mut filters = vec![json!({ "name": "router", "typed_config": router })];
    let mut options = json!({});
    match behaviour {
        Behaviour::Forward => {}
        Behaviour::GoAwayAfter(calls) => options["max_requests_per_connection"] = json!(calls),
        Behaviour::Answer(status) => routes.insert(0, answer("/", status)),
        Behaviour::Unavailable(path) => routes.insert(0, answer(path, 503)),
        Behaviour::Allow(paths) => {
            let rbac = of_type("filters.http.rbac.v3.RBAC", rbac_rules(paths));
            filters.insert(0, json!({ "name": "rbac", "typed_config": rbac }));
        }
    }
    let format = json!({ "text_format_source": { "inline_string": "%REQ(:PATH)%\n" } });
    let log = json!({ "path": setup.access_log(), "log_format": format });
    let log = of_type("access_loggers.file.v3.FileAccessLog", log);
    let http = json!({
        "stat_prefix": "bbq",
        "codec_type": "HTTP2",
        "stream_idle_timeout": format!("{}s", IDLE_TIMEOUT.as_secs()),
        "common_http_protocol_options": options,
        "access_log": [{ "name": "file", "typed_config": log }],
        "route_config": { "virtual_hosts": [{ "name": "bbq", "domains": ["*"], "routes": routes }] },
        "http_filters": filters,
    });
    let manager = of_type("filters.network.http_connection_manager.v3.HttpConnectionManager", http);
    let protocol = of_type(
        "upstreams.http.v3.HttpProtocolOptions",
        json!({ "explicit_http_config": { "http2_protocol_options": {} } }),
    );
    let endpoint = json!({ "endpoint": { "address": socket(setup.upstream.port()) } });
    json!({ "static_resources": {
        "listeners": [{
            "address": socket(setup.listen.port()),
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

/// The RBAC filter's settings for the `paths` of an AuthorizationPolicy, in which a final `*` matches any suffix.
fn rbac_rules(paths: &[&str]) -> Value {
    let permission = |path: &&str| match path.strip_suffix('*') {
        Some(prefix) => json!({ "url_path": { "path": { "prefix": prefix } } }),
        None => json!({ "url_path": { "path": { "exact": path } } }),
    };
    let permissions: Vec<_> = paths.iter().map(permission).collect();
    let policy = json!({ "permissions": permissions, "principals": [{ "any": true }] });
    json!({ "rules": { "action": "ALLOW", "policies": { "bbq": policy } } })
}
