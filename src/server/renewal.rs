//! Renews and reloads certificates without a restart.
//!
//! The server renews its generated certificate itself. Configured files are polled, because tools such as
//! cert-manager replace them without sending a signal.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::config::{Config, Tls};
use crate::transport::tls::{self, ServerIdentity};

/// How often the configured files are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the generated certificate's expiry is checked.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// A file's inode, modification time (seconds, nanoseconds) and size, or `None` if it cannot be read. The
/// stamp changes whenever the file is written or replaced.
type FileStamp = Option<(u64, i64, i64, u64)>;

pub(super) fn read_file_stamps(tls: &Tls) -> Vec<FileStamp> {
    let stamp = |file: &PathBuf| {
        let metadata = fs::metadata(file).ok()?;
        Some((metadata.ino(), metadata.mtime(), metadata.mtime_nsec(), metadata.size()))
    };
    [&tls.certificate, &tls.key, &tls.client_ca, &tls.client_crl].into_iter().flatten().map(stamp).collect()
}

/// Reloads whenever one of the configured files has changed. Never returns.
pub(super) async fn watch_files(tls: Tls, mut previous_stamps: Vec<FileStamp>, identity: ServerIdentity) {
    loop {
        sleep(POLL_INTERVAL).await;
        let (tls, identity) = (tls.clone(), identity.clone());
        let poll_task = spawn_blocking(move || {
            let current_stamps = read_file_stamps(&tls);
            // If this poll sees the new certificate before its new key, the reload fails. Replacing the key
            // changes the stamps again, so a later poll retries.
            if current_stamps != previous_stamps {
                reload(&identity);
            }
            current_stamps
        });
        previous_stamps = poll_task.await.unwrap_or_default();
    }
}

/// Renews the generated certificate before it expires. Never returns.
pub(super) async fn renew_periodically(config: Config, identity: ServerIdentity) {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        let (config, identity) = (config.clone(), identity.clone());
        _ = spawn_blocking(move || renew(&config).then(|| reload(&identity))).await;
    }
}

/// Renews the generated certificate if it is due, and returns whether it did. Blocks.
pub(super) fn renew(config: &Config) -> bool {
    let renewed = tls::renew(&config.data_dir, &config.tls.names, UnixTime::now());
    match &renewed {
        Ok(true) => tracing::info!("renewed the generated certificate for one year"),
        Ok(false) => {}
        Err(error) => {
            tracing::error!(%error, "cannot renew the generated certificate; retrying in an hour");
        }
    }
    renewed.unwrap_or(false)
}

pub(super) fn reload(identity: &ServerIdentity) {
    match identity.reload() {
        Ok(()) => {
            tracing::info!("certificate reloaded");
            record_expiry(identity);
        }
        Err(error) => tracing::error!(%error, "certificate not reloaded; the old one stays in use"),
    }
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(super) fn record_expiry(identity: &ServerIdentity) {
    if let Some(expires_at) = identity.expires_at() {
        metrics::gauge!("bbq_certificate_expiry_timestamp_seconds").set(expires_at as f64);
        if expires_at < UnixTime::now().as_secs() {
            tracing::error!(
                "the server's certificate has expired, and clients will reject it; renew it (tls.certificate)"
            );
        }
    }
}
