//! Creates the certificates, the admin token and the client profile on the first start, and keeps the profile
//! current on later starts.
//!
//! Invariants: the profile, which holds the admin secret, is written before the token is added to the table,
//! so a crash cannot leave an admin token whose secret is lost.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bbq_client::{Pem, Profile};
use bytes::Bytes;

use super::tokens::now;
use super::{permissions, renewal};
use crate::cluster;
use crate::config::{Config, Tls};
use crate::middleware::identity::{Grant, Permission, QueuePattern};
use crate::middleware::tokens::TokenTable;
use crate::transport::tls::{CertificateFiles, ClientAuthConfig, ServerIdentity, generate_if_absent};

/// The client profile, which the CLI reads by default.
pub(super) const PROFILE_FILE: &str = "client.toml";
pub(super) const TOKENS_FILE: &str = "tokens.json";

/// The file next to the profile that holds the URL of the web page.
pub const WEB_URL_FILE: &str = "web.url";

/// The private key of the generated certificate.
const SERVER_KEY_FILE: &str = "server.key";

/// Loads the TLS identity: the configured certificate, or else the generated one. In the second case it
/// also returns the CA that clients must trust.
pub(super) fn load_tls_identity(config: &Config) -> anyhow::Result<(ServerIdentity, Option<Pem>)> {
    let Tls { certificate, key, client_ca, client_crl, client_auth, names } = config.tls.clone();
    permissions::restrict_to_owner(&config.data_dir.join(SERVER_KEY_FILE))?;
    // Generate a certificate even if one is configured, because cluster nodes use it to connect to each
    // other.
    let generated = generate_if_absent(&config.data_dir, &names)?;
    renewal::renew(config);
    let (mut identity, mut ca) =
        (ServerIdentity::load(&generated.server_files())?, Some(Pem::File(generated.ca)));
    if let (Some(certificate), Some(key)) = (certificate, key) {
        permissions::verify_key_permissions(&key)?;
        (identity, ca) = (
            identity.with_public_certificate(&CertificateFiles { certificate, key, generated_ca: None })?,
            None,
        );
    }
    if let Some(ca) = client_ca {
        identity = identity.with_client_auth(ClientAuthConfig { ca, crl: client_crl, auth: client_auth })?;
    }
    Ok((identity, ca))
}

/// Opens the token table. If the table has no admin token, creates such a token and a profile with its
/// secret.
///
/// A missing profile is not recreated while an admin token exists, because each recreation would leave
/// another valid admin token behind.
///
/// If `replicated_tokens` is given (on a cluster member), loads those tokens and creates nothing.
pub(super) fn open_token_table(
    config: &Config,
    address: SocketAddr,
    ca: Option<Pem>,
    replicated_tokens: Option<&Bytes>,
) -> anyhow::Result<Arc<TokenTable>> {
    let (tokens_path, profile_path) = (config.data_dir.join(TOKENS_FILE), config.data_dir.join(PROFILE_FILE));
    permissions::restrict_to_owner(&tokens_path)?;
    permissions::restrict_to_owner(&profile_path)?;
    let table = Arc::new(TokenTable::open(&tokens_path)?);
    if let Some(replicated_tokens) = replicated_tokens {
        if !replicated_tokens.is_empty() {
            table.apply_replicated(replicated_tokens)?;
        }
        return Ok(table);
    }
    if !table.has_admin(now()) {
        let grant = Grant { permission: Permission::Admin, queues: QueuePattern::All };
        // Save the profile before the token. After a crash in between, the next start creates both again.
        let save_secret = |secret: &str| {
            let profile = Profile { ca, token: Some(secret.to_owned()), ..Profile::new(https_url(address)) };
            save_profile(&profile, &profile_path).map_err(io::Error::other)
        };
        let (token, _) = table.save_secret_then_create("admin", vec![grant], None, now(), save_secret)?;
        tracing::info!(
            id = token.id,
            profile = %profile_path.display(),
            "created an admin token and a profile that contains it"
        );
    } else if profile_path.exists() {
        let mut profile = Profile::load(&profile_path)?;
        profile.url = https_url(address);
        save_profile(&profile, &profile_path)?;
    } else {
        tracing::warn!(
            profile = %profile_path.display(),
            "the admin profile is missing, and is not recreated while an admin token exists: restore a \
             copy, or write a profile with a token from `bbq token create`. If every admin token is lost, \
             move {} away and restart, which invalidates all tokens",
            tokens_path.display()
        );
    }
    Ok(table)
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

fn save_profile(profile: &Profile, path: &Path) -> anyhow::Result<()> {
    profile.save(path).with_context(|| format!("cannot write the profile {}", path.display()))
}

fn https_url(address: SocketAddr) -> String {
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
