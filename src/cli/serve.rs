//! `bbq serve`: loads the configuration, runs the server, and prints a banner with its addresses.
//!
//! Flags override `BBQ_*` environment variables, which override the configuration file.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Result;
use bbq_cli::output::OutputClosed;
use bbq_os::files;
use clap::Args;

use crate::config::{self, Override};
use crate::server::{self, Addresses};

#[derive(Debug, Args)]
pub(super) struct Serve {
    /// The configuration file [default: ./bbq.toml if it exists]
    #[arg(long, value_name = "FILE", env = "BBQ_CONFIG")]
    config: Option<PathBuf>,
    /// The address for gRPC, over UDP and TCP [default: 127.0.0.1:6789]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// The address for /healthz, /readyz and /metrics; '' disables them [default: 127.0.0.1:6790]
    #[arg(long, value_name = "ADDRESS")]
    operations_listen: Option<String>,
    /// The data directory [default: ./bbq-data]
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<String>,
    /// The memory that the server may use, such as 512MiB [default: the container's limit, or half of the
    /// machine's memory]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// The log level: error, warn, info, debug, trace, or directives such as info,bbq_store=debug [default:
    /// info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// The log format: auto, human or json [default: auto]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,
    /// Set any configuration key, such as limits.batch_items=1000; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Run a throw-away server for tests: a free port and a small temporary directory, which is deleted at
    /// the end. Ignores configuration files and BBQ_* variables. Prints its URL and profile as one line of
    /// JSON, and stops when a pipe on its standard input is closed
    #[arg(long, conflicts_with_all = ["data_dir", "print_config"])]
    ephemeral: bool,
    /// Print the effective configuration as TOML, and exit
    #[arg(long)]
    print_config: bool,
}

impl Serve {
    pub(super) async fn run(self) -> Result<()> {
        if self.ephemeral {
            return super::ephemeral::serve(self.overrides()?).await;
        }
        let sources = config::ConfigSources::All { file: self.config.clone(), overrides: self.overrides()? };
        let config = sources.load()?;
        if self.print_config {
            return print(&config.to_toml());
        }
        let data_dir = config.data_dir.clone();
        let announce = |addresses: &Addresses| {
            // A closed standard output must not stop the server.
            _ = print(&banner(addresses, &data_dir));
        };
        let served = server::run(config, sources, announce).await;
        served.map_err(|error| server::with_advice(error, &data_dir))
    }

    /// The overrides from the flags. A dedicated flag such as `--listen` wins over `--set`.
    fn overrides(&self) -> Result<Vec<Override>, config::ConfigError> {
        let mut overrides = self.set.iter().map(|pair| Override::set(pair)).collect::<Result<Vec<_>, _>>()?;
        let dedicated_flags = [
            ("--listen", "listen", &self.listen),
            ("--operations-listen", "operations_listen", &self.operations_listen),
            ("--data-dir", "data_dir", &self.data_dir),
            ("--memory", "memory", &self.memory),
            ("--log-level", "log.level", &self.log_level),
            ("--log-format", "log.format", &self.log_format),
        ];
        let given =
            dedicated_flags.into_iter().filter_map(|(flag, key, value)| Some((flag, key, value.as_ref()?)));
        overrides.extend(given.map(|(flag, key, value)| Override::flag(flag, key, value)));
        Ok(overrides)
    }
}

/// Lists the server's addresses and suggests the next commands.
fn banner(addresses: &Addresses, data_dir: &Path) -> String {
    let Addresses { calls, has_http3, operations, plaintext, web, sqs } = addresses;
    let protocols = if *has_http3 { "HTTP/3, HTTP/2 and HTTP/1.1" } else { "HTTP/2 and HTTP/1.1" };
    let mut text = format!("bbq serves https://{calls} ({protocols}), data in {}\n", data_dir.display());
    if let Some(operations) = operations {
        let _ = writeln!(text, "operations at http://{operations} (/healthz /readyz /metrics)");
    }
    if let Some(plaintext) = plaintext {
        let _ = writeln!(text, "HTTP/2 without TLS at {plaintext}");
    }
    if let Some(web) = web {
        let _ = writeln!(text, "web page at {web}");
    }
    if let Some(sqs) = sqs {
        let _ = writeln!(text, "SQS endpoint at {sqs}");
    }
    if cfg!(debug_assertions) {
        text.push_str("this build is unoptimised; for production and for measuring, run `make release`\n");
    }
    let profile = data_dir.join("client.toml");
    text.push_str("next, in another terminal:\n");
    if !profile.exists() {
        // A node that joined a cluster writes no profile, because joining grants no token.
        text.push_str("  bbq --profile DIR/client.toml cluster status    # DIR: data of the first node\n");
        return text;
    }
    // Client commands find the default profile without a flag.
    let is_default_directory = data_dir == Path::new("bbq-data");
    let flag = if is_default_directory {
        String::new()
    } else {
        format!("--profile {} ", files::shell_quote(&profile))
    };
    let commands = ["queue create jobs", "publish jobs hello", "subscribe jobs --count 1", "web"];
    for command in commands.iter().take(if web.is_some() { 4 } else { 3 }) {
        let _ = writeln!(text, "  bbq {flag}{command}");
    }
    text
}

fn print(text: &str) -> Result<()> {
    use std::io::Write as _;

    let mut out = std::io::stdout();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(|_| OutputClosed.into())
}
