//! Sets up the certificates, and keeps the client profile and the web URL current.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bbq_client::{Pem, Profile};

use super::permissions;
use crate::cluster::{self, NodeContext};
use crate::config::{Config, Tls};
use crate::transport::tls::{
    CertificateFiles, ClientAuthConfig, GeneratedCertificate, GeneratedFiles, IdentityError, ServerIdentity,
};

/// The client profile, which the CLI reads by default.
pub(super) const PROFILE_FILE: &str = "client.toml";

/// The file next to the profile that holds the URL of the web page.
pub const WEB_URL_FILE: &str = "web.url";

/// Opens the generated certificate with `open`. It covers `tls.names` and the server's own address.
///
/// It is maintained even if a certificate is configured, so that the setting can be removed at any time.
pub(super) fn open_generated(
    context: &NodeContext,
    open: fn(&Path, &[String]) -> Result<GeneratedCertificate, IdentityError>,
) -> anyhow::Result<Arc<GeneratedCertificate>> {
    let config = &context.config;
    let files = GeneratedFiles::in_directory(&config.data_dir);
    permissions::restrict_to_owner(&files.key)?;
    permissions::restrict_to_owner(&files.ca_key)?;
    let address = context.advertised_address().unwrap_or_default();
    let host = address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let names: Vec<_> = config.tls.names.iter().cloned().chain(host).collect();
    Ok(Arc::new(open(&config.data_dir, &names)?))
}

/// Loads the TLS identity: the configured certificate, or else the generated one. In the second case it
/// also returns the CA that clients must trust.
pub(super) fn load_tls_identity(
    config: &Config,
    generated: &GeneratedCertificate,
) -> anyhow::Result<(ServerIdentity, Option<Pem>)> {
    let Tls { certificate, key, client_ca, client_crl, client_auth, .. } = config.tls.clone();
    let (mut identity, ca) = if let (Some(certificate), Some(key)) = (certificate, key) {
        permissions::verify_key_permissions(&key)?;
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

/// Updates the profile, if there is one, with the addresses of all cluster nodes.
pub(super) fn update_profile_addresses(config: &Config, addresses: &[String]) {
    let path = config.data_dir.join(PROFILE_FILE);
    let Ok(mut profile) = Profile::load(&path) else { return };
    let url = cluster::profile_url(addresses);
    if profile.url != url {
        profile.url = url;
        if let Err(error) = save_profile(&profile, &path) {
            tracing::warn!(%error, "cannot update the profile with the cluster's addresses");
        }
    }
}

/// Writes the web page's URL for `bbq web`, or removes the file if the page is disabled.
pub(super) fn write_web_url(config: &Config, url: Option<&str>) -> anyhow::Result<()> {
    let path = config.data_dir.join(WEB_URL_FILE);
    let result = match url {
        Some(url) => std::fs::write(&path, url),
        None => std::fs::remove_file(&path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        }),
    };
    result.with_context(|| format!("cannot write {}", path.display()))
}

pub(super) fn save_profile(profile: &Profile, path: &Path) -> anyhow::Result<()> {
    let context = || format!("cannot write the profile {}", path.display());
    profile.save(path).with_context(context)?;
    // Otherwise a power loss could keep the token, which is in the journal, and lose its secret.
    let directory = std::fs::File::open(path.with_file_name("."));
    directory.and_then(|directory| directory.sync_all()).with_context(context)
}

pub(super) fn https_url(address: SocketAddr) -> String {
    format!("https://{}", replace_wildcard_address(address))
}

/// Replaces a wildcard address with loopback, so that a local client can connect to it.
pub(super) fn replace_wildcard_address(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}
