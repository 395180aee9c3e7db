//! Connection setup and signal handling for the client commands.
//!
//! Invariant: the connection is closed before the command returns, even on an error, so that the server
//! requeues this process's messages immediately.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_client::{Client, Profile, ProfileSource, Transport};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::filter::EnvFilter;

use super::GlobalArgs;
use crate::config::trust::{self, FileOrigin};

/// Connects with the profile, runs `work`, and closes the connection.
pub(super) async fn with_client(
    global: &GlobalArgs,
    work: impl AsyncFnOnce(Client) -> Result<()>,
) -> Result<()> {
    // The client logs lost and restored connections. `try_init` fails harmlessly if logging is already set
    // up.
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .with_env_filter(EnvFilter::new("warn"))
        .with_target(false)
        .try_init()
        .ok();
    let (_, mut profile) = load_profile(global.profile.as_deref())?;
    if global.http2 {
        profile.transport = Transport::Http2;
    }
    // A zero retry period means a single attempt.
    let client = Client::connect_within(Duration::ZERO, profile).await?;
    let outcome = work(client.clone()).await;
    client.close().await;
    outcome
}

/// Finds the profile as every client does, but refuses a file that another user could have written. Returns
/// the file's path too, unless the profile comes from variables alone.
pub(super) fn load_profile(explicit_path: Option<&Path>) -> Result<(Option<PathBuf>, Profile)> {
    let source = ProfileSource::of(explicit_path);
    if let Some(path) = source.path() {
        let is_default = source == ProfileSource::Default;
        trust::verify(path, if is_default { FileOrigin::DefaultPath } else { FileOrigin::Explicit })?;
    }
    Ok((source.path().map(Path::to_owned), Profile::find(explicit_path)?))
}

/// Returns a token that is cancelled on the first SIGINT or SIGTERM. A second signal exits immediately.
pub(super) fn cancel_on_signal() -> Result<CancellationToken> {
    cancel_on_signals().map(|[stop]| stop)
}

/// Returns tokens that are cancelled one by one on each SIGINT or SIGTERM. One more signal exits immediately.
pub(super) fn cancel_on_signals<const N: usize>() -> Result<[CancellationToken; N]> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot install a signal handler")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot install a signal handler")?;
    let tokens: [CancellationToken; N] = std::array::from_fn(|_| CancellationToken::new());
    let mut remaining = tokens.clone().into_iter();
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Some(()) = interrupt.recv() => {}
                Some(()) = terminate.recv() => {}
                else => return,
            }
            match remaining.next() {
                Some(token) => token.cancel(),
                None => std::process::exit(130),
            }
        }
    });
    Ok(tokens)
}
