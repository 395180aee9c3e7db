//! Keeps certificates fresh. The server renews the one that it made. Others renew theirs without a signal, so it watches those files.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::{Config, Tls};
use crate::transport::tls::{self, ServerIdentity};

/// How often it looks at the files, and at the end of its own certificate.
const PAUSE: Duration = Duration::from_secs(2);
const RENEWAL_PAUSE: Duration = Duration::from_secs(3600);

/// File metadata that changes whenever the file is written or replaced.
type Stamp = Option<(u64, i64, i64, u64)>;

pub(super) fn stamps(tls: &Tls) -> Vec<Stamp> {
    let stamp = |file: &PathBuf| {
        let found = fs::metadata(file).ok()?;
        Some((found.ino(), found.mtime(), found.mtime_nsec(), found.size()))
    };
    [&tls.certificate, &tls.key, &tls.client_ca, &tls.client_crl].into_iter().flatten().map(stamp).collect()
}

/// Reloads whenever one of the configured files has changed. Never returns.
pub(super) async fn follow_files(tls: Tls, mut known: Vec<Stamp>, identity: ServerIdentity) {
    loop {
        sleep(PAUSE).await;
        let (tls, identity) = (tls.clone(), identity.clone());
        let looked = spawn_blocking(move || {
            let now = stamps(&tls);
            // A certificate may come a moment before its key; then the key's change is another one.
            if now != known {
                reload(&identity);
            }
            now
        });
        known = looked.await.unwrap_or_default();
    }
}

/// Renews the server's own certificate in time. Never returns.
pub(super) async fn follow_own(config: Config, identity: ServerIdentity) {
    loop {
        sleep(RENEWAL_PAUSE).await;
        let (config, identity) = (config.clone(), identity.clone());
        _ = spawn_blocking(move || renew(&config).then(|| reload(&identity))).await;
    }
}

/// Says whether there is a new certificate. Blocks.
pub(super) fn renew(config: &Config) -> bool {
    let renewed = tls::renew(&config.data_dir, &config.tls.names, UnixTime::now());
    match &renewed {
        Ok(true) => tracing::info!("the server's own certificate is renewed for a year"),
        Ok(false) => {}
        Err(error) => {
            tracing::error!(%error, "the server's own certificate was not renewed; the next try is in an hour");
        }
    }
    renewed.unwrap_or(false)
}

pub(super) fn reload(identity: &ServerIdentity) {
    match identity.reload() {
        Ok(()) => {
            tracing::info!("certificate reloaded");
            show_end(identity);
        }
        Err(error) => tracing::error!(%error, "certificate not reloaded; the old one stays in use"),
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(super) fn show_end(identity: &ServerIdentity) {
    if let Some(ends_at) = identity.expires_at() {
        metrics::gauge!("bbq_certificate_expiry_timestamp_seconds").set(ends_at as f64);
        if ends_at < UnixTime::now().as_secs() {
            tracing::error!(
                "the server's certificate has expired, and clients refuse it; renew it (tls.certificate)"
            );
        }
    }
}
