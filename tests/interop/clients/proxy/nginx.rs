//! nginx with the settings of docs/operations/mesh.md, as a single process that touches no system directory.

use bbq_harness::pages::tool;
use tokio::process::Command;

use super::{Behaviour, ERROR_PAGE, Setup};

/// Writes the configuration, and returns the command that runs it.
pub fn command(setup: &Setup, behaviour: Behaviour) -> Command {
    std::fs::write(setup.file("nginx.conf"), configuration(setup, behaviour)).unwrap();
    let mut command = Command::new(tool("nginx"));
    command.arg("-p").arg(setup.directory.path()).args(["-c", "nginx.conf"]);
    command
}

fn configuration(setup: &Setup, behaviour: Behaviour) -> String {
    let Setup { listen, upstream, .. } = setup;
    let certificates = setup.certificates.display();
    let access_log = setup.access_log();
    let access_log = access_log.display();
    let directive = match behaviour {
        Behaviour::Forward => String::new(),
        Behaviour::GoAwayAfter(calls) => format!("keepalive_requests {calls};"),
        Behaviour::Answer(status) => format!("return {status} '{ERROR_PAGE}';"),
        Behaviour::Allow(_) | Behaviour::Unavailable(_) => panic!("only Envoy has {behaviour:?}"),
    };
    format!(
        "daemon off;
        master_process off;
        pid nginx.pid;
        error_log stderr;
        events {{}}
        http {{
            client_body_temp_path temp;
            fastcgi_temp_path temp;
            proxy_temp_path temp;
            scgi_temp_path temp;
            uwsgi_temp_path temp;
            log_format paths $uri;
            access_log {access_log} paths;
            default_type text/html;
            upstream bbq {{
                server {upstream};
                keepalive 16;
            }}
            server {{
                listen {listen} ssl http2;
                ssl_certificate {certificates}/server.pem;
                ssl_certificate_key {certificates}/server.key;
                ssl_protocols TLSv1.2 TLSv1.3;
                {directive}
                location / {{
                    grpc_pass grpcs://bbq;
                    client_max_body_size 0;
                    grpc_read_timeout 1h;
                    grpc_send_timeout 1h;
                    grpc_ssl_protocols TLSv1.3;
                    grpc_ssl_verify on;
                    grpc_ssl_trusted_certificate {certificates}/ca.pem;
                    grpc_ssl_name localhost;
                }}
            }}
        }}"
    )
}
