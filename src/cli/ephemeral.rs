//! `bbq serve --ephemeral`: a throw-away server for integration tests.
//!
//! The clients' testing modules start it, read one line of JSON, and stop it by closing its standard input.
//! Because the kernel closes that pipe however the test process ends, the server never outlives it.
//!
//! Invariant: it reads no configuration file and no `BBQ_*` setting, so it cannot touch a real directory.

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::fs::FileType;

use crate::config::{self, Override};
use crate::server;

/// Free ports, quiet logs, and files of the smallest useful size. Flags override them.
const SETTINGS: [&str; 8] = [
    "listen=127.0.0.1:0",
    "operations_listen=",
    "web.listen=",
    "log.level=warn",
    "drain_timeout_ms=1000",
    "store.segment_bytes=1048576",
    "store.checkpoint_journal_bytes=4194304",
    "store.reserve_bytes=1048576",
];

/// How often the directory's removal is tried. The store's threads may create a file in the meantime.
const REMOVAL_ATTEMPTS: usize = 10;

/// Serves from a temporary directory until a shutdown signal or the end of standard input.
pub(super) async fn serve(flags: Vec<Override>) -> Result<()> {
    let directory = tempfile::Builder::new()
        .prefix("bbq-ephemeral-")
        .tempdir()
        .context("cannot create a temporary directory; set TMPDIR to a writable one")?;
    let mut overrides = SETTINGS.into_iter().map(Override::set).collect::<Result<Vec<_>, _>>()?;
    overrides.extend(flags);
    let data_dir = std::path::absolute(directory.path())?.join("data");
    let profile = data_dir.join("client.toml");
    let sources = config::ConfigSources::Overrides(overrides);
    let config = config::Config { data_dir, ..sources.load()? };

    let served = tokio::select! {
        served = server::run(config, sources, |addresses| announce(addresses, &profile)) => served,
        () = end_of_input() => Ok(()),
    };
    _ = (0..REMOVAL_ATTEMPTS).any(|_| std::fs::remove_dir_all(directory.path()).is_ok());
    served
}

fn announce(addresses: &server::Addresses, profile: &Path) {
    let mut line = serde_json::json!({
        "url": format!("https://{}", addresses.calls),
        "profile": profile.to_string_lossy(),
    });
    if let Some(sqs) = &addresses.sqs {
        line["sqs"] = sqs.as_str().into();
    }
    // If nobody reads the line, the end of standard input stops the server.
    _ = writeln!(io::stdout(), "{line}");
}

/// Waits until the parent closes standard input. Only a pipe or a socket says something about the parent:
/// background jobs and containers get `/dev/null`, which ends at once.
async fn end_of_input() {
    let kind = rustix::fs::fstat(io::stdin()).map(|stat| FileType::from_raw_mode(stat.st_mode));
    if !matches!(kind, Ok(FileType::Fifo | FileType::Socket)) {
        return std::future::pending().await;
    }
    _ = tokio::io::copy(&mut tokio::io::stdin(), &mut tokio::io::sink()).await;
}
