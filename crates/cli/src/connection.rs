//! Connection setup and signal handling for the client commands.
//!
//! Invariant: the connection is closed before the command returns, even on an error, so that the server
//! requeues this process's messages immediately.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bbq_client::{Client, Pem, Profile, ProfileSource, Transport};
use bbq_os::files::{self, Content, Origin};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::global_args::GlobalArgs;

/// Connects with the profile, runs `work`, and closes the connection.
pub(super) async fn with_client(
    global: &GlobalArgs,
    work: impl AsyncFnOnce(Client) -> Result<()>,
) -> Result<()> {
    // A zero retry period means a single attempt.
    let client = Client::connect_within(Duration::ZERO, prepare(global)?).await?;
    let outcome = work(client.clone()).await;
    client.close().await;
    outcome
}

/// A client that has not connected yet. The caller closes it.
pub(super) fn lazy_client(global: &GlobalArgs) -> Result<Client> {
    Ok(Client::connect_lazily(&prepare(global)?)?)
}

/// Sets up logging, and returns the profile.
fn prepare(global: &GlobalArgs) -> Result<Profile> {
    // The client logs lost and restored connections. `try_init` fails harmlessly if logging is already set
    // up.
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        .with_max_level(tracing::Level::WARN)
        .with_target(false)
        .finish()
        // `--exec` reports its failed commands itself.
        .with(filter_fn(|event| event.target() != "bbq_client::attempt::failed"))
        .try_init()
        .ok();
    let mut profile = load_profile(global.profile.as_deref())?;
    if global.http2 {
        profile.transport = Transport::Http2;
    }
    Ok(profile)
}

/// Finds the profile as every client does, but refuses it if another user could have written it, or a file
/// that it names.
pub(super) fn load_profile(explicit_path: Option<&Path>) -> Result<Profile> {
    let source = ProfileSource::of(explicit_path);
    let default_directory =
        if source == ProfileSource::Default { source.path().and_then(Path::parent) } else { None };
    let verify = |path: &Path, content| {
        let is_default = default_directory.is_some_and(|directory| path.starts_with(directory));
        files::verify(path, if is_default { Origin::DefaultPath } else { Origin::Explicit }, content)
    };
    source.path().map(|path| verify(path, Content::Settings)).transpose()?;
    let profile = Profile::find(explicit_path)?;
    for path in [&profile.ca, &profile.client_certificate].into_iter().filter_map(pem_path) {
        verify(path, Content::Settings)?;
    }
    for path in pem_path(&profile.client_key).into_iter().chain(profile.token_file.as_deref()) {
        verify(path, Content::Secret)?;
        files::warn_if_readable(path);
    }
    let has_secret = profile.token.is_some() || matches!(profile.client_key, Some(Pem::Inline(_)));
    // With BBQ_TOKEN, the token is not the file's.
    if let Some(path) = source.path()
        && has_secret
        && std::env::var_os("BBQ_TOKEN").is_none()
    {
        files::warn_if_readable(path);
    }
    Ok(profile)
}

fn pem_path(pem: &Option<Pem>) -> Option<&Path> {
    match pem.as_ref()? {
        Pem::File(path) => Some(path),
        Pem::Inline(_) => None,
    }
}

/// Returns a token that is cancelled on the first SIGINT or SIGTERM. A further SIGINT exits immediately.
pub(super) fn cancel_on_signal() -> Result<CancellationToken> {
    cancel_on_signals().map(|[stop]| stop)
}

/// Returns tokens that are cancelled one by one: the first on SIGINT or SIGTERM, the others on each further
/// SIGINT. One more exits immediately. A repeated SIGTERM is the same request: a wrapper often forwards one
/// that the whole process group got.
pub(super) fn cancel_on_signals<const N: usize>() -> Result<[CancellationToken; N]> {
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot install a signal handler")?;
    let mut terminate = signal(SignalKind::terminate()).context("cannot install a signal handler")?;
    let tokens: [CancellationToken; N] = std::array::from_fn(|_| CancellationToken::new());
    let mut remaining = tokens.clone().into_iter();
    tokio::spawn(async move {
        let mut received = tokio::select! {
            received = interrupt.recv() => received,
            received = terminate.recv() => received,
        };
        while received.is_some() {
            match remaining.next() {
                Some(token) => token.cancel(),
                None => std::process::exit(130),
            }
            received = interrupt.recv().await;
        }
    });
    Ok(tokens)
}
