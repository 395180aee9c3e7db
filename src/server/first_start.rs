//! Sets up the certificates, and keeps the client profile current.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, anyhow};
use bbq_client::{Pem, Profile};
use bbq_os::files::{self, Content, Origin};
use bbq_transport::tls::{
    Authority, CertificateFiles, ClientAuthConfig, GeneratedCertificate, GeneratedFiles, IdentityError,
    ServerIdentity,
};

use crate::cluster::{self, NodeContext};
use crate::config::{Config, Tls};

/// The client profile, which the CLI reads by default.
pub(super) const PROFILE_FILE: &str = "client.toml";

/// The files in the data directory that hold a key or a token.
const SECRET_FILES: [&str; 6] =
    [PROFILE_FILE, "server.key", "ca.key", "quic.key", "identity-0", "identity-1"];

/// Opens the generated certificate with `open`. It covers `tls.names` and the server's own address.
///
/// It is maintained even if a certificate is configured, so that the setting can be removed at any time.
pub(super) fn open_generated(
    context: &NodeContext,
    open: fn(&Path, &[String]) -> Result<GeneratedCertificate, IdentityError>,
) -> anyhow::Result<Arc<GeneratedCertificate>> {
    let config = &context.config;
    SECRET_FILES.iter().try_for_each(|name| files::restrict_to_owner(&config.data_dir.join(name)))?;
    let address = context.advertised_address().unwrap_or_default();
    let host = address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let names: Vec<_> = config.tls.names.iter().cloned().chain(host).collect();
    Ok(Arc::new(open(&config.data_dir, &names)?))
}

/// Reads `tls.ca_file`, if that is set. Blocks.
pub(super) fn read_authority(config: &Config) -> anyhow::Result<Option<Authority>> {
    let Some(path) = &config.tls.ca_file else { return Ok(None) };
    files::verify(path, Origin::Explicit, Content::Secret).context("tls.ca_file")?;
    let text = bbq_os::text_file::read_pem(path)
        .with_context(|| format!("cannot read {} (tls.ca_file)", path.display()))?;
    let authority = Authority::from_pem(text.as_bytes()).map_err(|problem| {
        anyhow!(
            "{} (tls.ca_file) {problem}; it needs a self-signed certificate and its private key",
            path.display()
        )
    })?;
    Ok(Some(authority))
}

/// Warns if clients that were given `authority`, the content of `tls.ca_file`, cannot connect. Blocks.
pub(super) fn warn_if_unused(config: &Config, authority: &Authority) {
    let ca = GeneratedFiles::in_directory(&config.data_dir).ca;
    if std::fs::read_to_string(&ca).is_ok_and(|roots| !roots.contains(&authority.root_pem())) {
        tracing::warn!(
            "tls.ca_file has no effect, because the existing data has another CA; give the clients {}",
            ca.display()
        );
    }
}

/// Loads the TLS identity: the configured certificate, or else the generated one. In the second case it
/// also returns the CA that clients must trust.
pub(super) fn load_tls_identity(
    config: &Config,
    generated: &GeneratedCertificate,
) -> anyhow::Result<(ServerIdentity, Option<Pem>)> {
    verify_tls_files(&config.tls)?;
    let Tls { certificate, key, client_ca, client_crl, client_auth, .. } = config.tls.clone();
    let (mut identity, ca) = if let (Some(certificate), Some(key)) = (certificate, key) {
        files::warn_if_readable(&key);
        (ServerIdentity::load(&CertificateFiles { certificate, key })?, None)
    } else {
        let ca = GeneratedFiles::in_directory(&config.data_dir).ca;
        (ServerIdentity::generated(generated), Some(Pem::File(ca)))
    };
    if let Some(ca) = client_ca {
        identity = identity.with_client_auth(ClientAuthConfig { ca, crl: client_crl, auth: client_auth })?;
    }
    Ok((identity, ca))
}

/// Rejects a configured certificate, key or revocation list that another user could have written. Blocks.
pub(super) fn verify_tls_files(tls: &Tls) -> anyhow::Result<()> {
    for (setting, path, content) in [
        ("tls.key", &tls.key, Content::Secret),
        ("tls.certificate", &tls.certificate, Content::Settings),
        ("tls.client_ca", &tls.client_ca, Content::Settings),
        ("tls.client_crl", &tls.client_crl, Content::Settings),
    ] {
        path.iter().try_for_each(|path| files::verify(path, Origin::Explicit, content)).context(setting)?;
    }
    Ok(())
}

/// Updates the profile, if there is one, with the addresses of all cluster nodes.
pub(super) fn update_profile_addresses(config: &Config, addresses: &[String]) {
    let file = ProfileFile::lock(&config.data_dir);
    let Ok(mut profile) = file.load() else { return };
    let url = cluster::profile_url(addresses);
    if profile.url != url {
        profile.url = url;
        if let Err(error) = file.save(&profile) {
            tracing::warn!(%error, "cannot update the profile with the cluster's addresses");
        }
    }
}

/// Exclusive access to the profile, so that an update of its addresses cannot bring back a token that was
/// replaced or withdrawn meanwhile. All methods block.
pub(super) struct ProfileFile {
    path: PathBuf,
    _guard: MutexGuard<'static, ()>,
}

impl ProfileFile {
    pub(super) fn lock(data_dir: &Path) -> Self {
        static LOCK: Mutex<()> = Mutex::new(());
        Self {
            path: data_dir.join(PROFILE_FILE),
            _guard: LOCK.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    pub(super) fn load(&self) -> anyhow::Result<Profile> {
        Ok(Profile::load(&self.path)?)
    }

    pub(super) fn save(&self, profile: &Profile) -> anyhow::Result<()> {
        let context = || format!("cannot write the profile {}", self.path.display());
        profile.save(&self.path).with_context(context)?;
        // Otherwise a power loss could keep the token, which is in the journal, and lose its secret.
        let directory = std::fs::File::open(self.path.with_file_name("."));
        directory.and_then(|directory| directory.sync_all()).with_context(context)
    }

    pub(super) fn remove(self) -> std::io::Result<()> {
        std::fs::remove_file(self.path)
    }
}

pub(super) fn https_url(address: SocketAddr) -> String {
    format!("https://{}", replace_wildcard_address(address))
}

/// Replaces a wildcard address with loopback, so that a local client can connect to it.
pub(super) fn replace_wildcard_address(address: SocketAddr) -> SocketAddr {
    // `[::]` takes IPv4 too, and a container often has no `::1`.
    let ip = if address.ip().is_unspecified() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { address.ip() };
    SocketAddr::new(ip, address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_of_the_addresses_does_not_bring_back_a_removed_profile() {
        let directory = tempfile::tempdir().unwrap();
        let config = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        let file = || ProfileFile::lock(&config.data_dir);
        for _ in 0..10 {
            file().save(&Profile::new("https://first:1")).unwrap();
            let (updated, updates) = std::sync::mpsc::channel();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for port in 1..5 {
                        update_profile_addresses(&config, &[format!("node:{port}")]);
                        updated.send(()).unwrap();
                    }
                });
                updates.recv().unwrap();
                file().remove().unwrap();
            });
            assert!(!config.data_dir.join(PROFILE_FILE).exists());
        }
    }
}
