//! Renews and reloads certificates without a restart, and exports when they expire.
//!
//! The server maintains its generated certificate itself. Configured files are polled, because tools such as
//! cert-manager replace them without sending a signal.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bbq_raft::ClusterConfig;
use bbq_transport::tls::{GeneratedCertificate, IdentityError, ServerIdentity};
use rustls::pki_types::UnixTime;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::first_start::verify_tls_files;
use crate::cluster::follow_authority;
use crate::config::Tls;

/// How often the configured files are polled for changes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the generated files are checked for damage and expiry.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// For how long the wall clock must have been past a date before that causes a renewal or an error.
const CLOCK_SETTLE_TIME: Duration = Duration::from_secs(10);

/// Hides brief forward jumps of the wall clock.
#[derive(Default)]
struct SettledClock {
    readings: VecDeque<(Instant, UnixTime)>,
}

impl SettledClock {
    /// Records `now`, and returns the lowest of the readings that span the last [`CLOCK_SETTLE_TIME`]. The first
    /// reading counts at once.
    fn observe(&mut self, now: UnixTime) -> UnixTime {
        self.readings.push_back((Instant::now(), now));
        while self.readings.get(1).is_some_and(|(read_at, _)| read_at.elapsed() >= CLOCK_SETTLE_TIME) {
            self.readings.pop_front();
        }
        self.readings.iter().map(|&(_, time)| time).min_by_key(UnixTime::as_secs).unwrap_or(now)
    }
}

/// A file's inode, status change time (seconds, nanoseconds) and size, or `None` if it cannot be read. The
/// stamp changes whenever the file is written or replaced, or gets another owner or mode.
pub(super) type FileStamp = Option<(u64, i64, i64, u64)>;

pub(super) fn file_stamp(file: &Path) -> FileStamp {
    let metadata = fs::metadata(file).ok()?;
    Some((metadata.ino(), metadata.ctime(), metadata.ctime_nsec(), metadata.size()))
}

pub(super) fn read_file_stamps(tls: &Tls) -> Vec<FileStamp> {
    let files = [&tls.certificate, &tls.key, &tls.client_ca, &tls.client_crl];
    files.into_iter().flatten().map(|file| file_stamp(file)).collect()
}

/// Reloads whenever one of the configured files has changed. Never returns.
pub(super) async fn watch_files(tls: Tls, mut previous_stamps: Vec<FileStamp>, identity: ServerIdentity) {
    metrics::gauge!("bbq_certificate_last_reload_successful").set(1.0);
    loop {
        sleep(POLL_INTERVAL).await;
        let tls = tls.clone();
        let identity = identity.clone();
        let poll_task = spawn_blocking(move || {
            let current_stamps = read_file_stamps(&tls);
            // If this poll sees the new certificate before its new key, the reload fails. Replacing the key
            // changes the stamps again, so a later poll retries.
            if current_stamps != previous_stamps {
                reload(&tls, &identity);
            }
            current_stamps
        });
        previous_stamps = poll_task.await.unwrap_or_default();
    }
}

/// Keeps the generated certificate and its files intact, unexpired, and signed by the current CA. Never
/// returns.
pub(super) async fn maintain_generated(certificate: Arc<GeneratedCertificate>) {
    let mut last_error = None;
    let mut clock = SettledClock::default();
    clock.observe(UnixTime::now());
    loop {
        let has_new_ca = timeout(REFRESH_INTERVAL, certificate.until_authority_changes()).await.is_ok();
        let now = if has_new_ca { UnixTime::now() } else { clock.observe(UnixTime::now()) };
        let error = refresh(&certificate, now).await.err().map(|error| error.to_string());
        if error.is_some() && error != last_error {
            tracing::error!(error, "cannot update the generated certificate files; retrying");
        }
        last_error = error;
    }
}

/// Derives a member's certificate from `config` without waiting for [`maintain_generated`], which retries and
/// reports a failure.
pub(super) async fn derive_from(config: &ClusterConfig, certificate: &Arc<GeneratedCertificate>) {
    follow_authority(certificate, config);
    _ = refresh(certificate, UnixTime::now()).await;
}

async fn refresh(certificate: &Arc<GeneratedCertificate>, now: UnixTime) -> Result<(), IdentityError> {
    let certificate = Arc::clone(certificate);
    spawn_blocking(move || certificate.refresh(now)).await.unwrap_or(Ok(()))
}

pub(super) fn reload(tls: &Tls, identity: &ServerIdentity) {
    let outcome = verify_tls_files(tls).and_then(|()| Ok(identity.reload()?));
    metrics::gauge!("bbq_certificate_last_reload_successful").set(f64::from(u8::from(outcome.is_ok())));
    match outcome {
        Ok(()) => tracing::info!("certificate reloaded"),
        Err(error) => {
            tracing::error!(
                error = format!("{error:#}"),
                "certificate not reloaded; the old one stays in use"
            );
        }
    }
}

/// Exports the expiry of the certificates and revocation lists in use, and logs once when one has passed. Never
/// returns.
pub(super) async fn watch_expiry(generated: Arc<GeneratedCertificate>, identity: ServerIdentity) {
    let mut logged = BTreeSet::new();
    let mut clock = SettledClock::default();
    loop {
        let now = clock.observe(UnixTime::now());
        for (kind, expires_at, problem) in [
            (
                "server",
                identity.expires_at(),
                "a certificate in the server's chain has expired, and clients will reject it; renew it \
                 (tls.certificate)",
            ),
            (
                "ca",
                identity.ca_expires_at(&generated),
                "the server's CA has expired, and clients may reject it; replace it with `bbq cluster rotate-ca`",
            ),
            (
                "client_ca",
                identity.client_ca_expires_at(),
                "a CA for client certificates has expired; replace or remove it (tls.client_ca)",
            ),
            (
                "client_crl",
                identity.client_crl_expires_at(),
                "a revocation list is outdated, so revoked clients may be admitted; replace it (tls.client_crl)",
            ),
        ] {
            // This kind is not configured, or a new member has no certificate yet.
            let Some(expires_at) = expires_at else { continue };
            metrics::gauge!("bbq_certificate_expiry_timestamp_seconds", "kind" => kind)
                .set(Duration::from_secs(expires_at).as_secs_f64());
            if expires_at >= now.as_secs() {
                logged.remove(kind);
            } else if logged.insert(kind) {
                tracing::error!("{problem}");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_clock_counts_only_once_it_has_lasted() {
        let mut clock = SettledClock::default();
        for (reading, settled) in [(1, 1), (900, 1), (2, 1), (900, 2), (901, 2), (902, 900)] {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(reading));
            assert_eq!(clock.observe(now).as_secs(), settled);
            tokio::time::advance(CLOCK_SETTLE_TIME / 2).await;
        }
    }
}
