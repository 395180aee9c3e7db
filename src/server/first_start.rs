//! The first start creates certificates, the admin token, and the profile with which the commands find the server.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use bbq_client::{Pem, Profile};
use bytes::Bytes;

use super::tokens::now;
use super::{private, renewal};
use crate::cluster;
use crate::config::{Config, Tls};
use crate::middleware::identity::{Grant, Permission, QueuePattern};
use crate::middleware::tokens::TokenTable;
use crate::transport::tls::{CertificateFiles, ClientFiles, ServerIdentity, generate_if_absent};

/// The file that the commands look for.
pub(super) const PROFILE: &str = "client.toml";
/// The file of the tokens' hashes.
pub(super) const TOKENS: &str = "tokens.json";

/// The file beside the profile that says where the web page is.
pub const PAGE: &str = "web.url";

/// The key that the server makes for itself.
const KEY: &str = "server.key";

/// The certificate of both listeners: what is configured, or what the first start made. Says which authority clients
/// must trust, if it is the server's own.
pub(super) fn identity(config: &Config) -> anyhow::Result<(ServerIdentity, Option<Pem>)> {
    let Tls { certificate, key, client_ca, client_crl, client_auth, names } = config.tls.clone();
    private::keep(&config.data_dir.join(KEY))?;
    // In any case: nodes of a cluster show it to each other.
    let made = generate_if_absent(&config.data_dir, &names)?;
    renewal::renew(config);
    let (mut identity, mut ca) = (ServerIdentity::load(&made.server_files())?, Some(Pem::File(made.ca)));
    if let (Some(certificate), Some(key)) = (certificate, key) {
        private::verify_key(&key)?;
        (identity, ca) = (
            identity.with_public_certificate(&CertificateFiles { certificate, key, generated_ca: None })?,
            None,
        );
    }
    if let Some(ca) = client_ca {
        identity = identity.with_client_auth(ClientFiles { ca, crl: client_crl, auth: client_auth })?;
    }
    Ok((identity, ca))
}

/// The tokens. Without an admin token there is nobody who could make others, so one is made, with a profile that holds it. A profile
/// that is missing beside one is not made again: its token would come on top of all that were made for others that went missing.
///
/// A node of a cluster has the tokens that its members agreed upon.
pub(super) fn tokens(
    config: &Config,
    address: SocketAddr,
    ca: Option<Pem>,
    agreed: Option<&Bytes>,
) -> anyhow::Result<Arc<TokenTable>> {
    let (file, path) = (config.data_dir.join(TOKENS), config.data_dir.join(PROFILE));
    private::keep(&file)?;
    private::keep(&path)?;
    let table = Arc::new(TokenTable::open(&file)?);
    if let Some(agreed) = agreed {
        table.adopt(agreed)?;
        return Ok(table);
    }
    if !table.has_admin(now()) {
        let grant = Grant { permission: Permission::Admin, queues: QueuePattern::All };
        // The profile first: a stop before the token counts leaves none, and the next start makes both again.
        let keep = |secret: &str| {
            let profile = Profile { ca, token: Some(secret.to_owned()), ..Profile::new(url(address)) };
            save(&profile, &path).map_err(io::Error::other)
        };
        let (token, _) = table.create_once_kept("admin", vec![grant], None, now(), keep)?;
        tracing::info!(id = token.id, profile = %path.display(), "made an admin token and a profile that holds it");
    } else if path.exists() {
        let mut profile = Profile::load(&path)?;
        profile.url = url(address);
        save(&profile, &path)?;
    } else {
        tracing::warn!(
            profile = %path.display(),
            "the admin's profile is gone, and is not made again while an admin token counts: put a copy of it back, or make a profile with \
             a token from `bbq token create`; if nobody has an admin token any more, move {} away and start again, which ends all tokens",
            file.display()
        );
    }
    Ok(table)
}

/// Lets the profile name all nodes of a cluster, this one first. Without a profile there is nothing to do.
pub(super) fn reach(config: &Config, addresses: &[String]) {
    let path = config.data_dir.join(PROFILE);
    let Ok(mut profile) = Profile::load(&path) else { return };
    let url = cluster::url(addresses);
    if profile.url != url {
        profile.url = url;
        if let Err(error) = save(&profile, &path) {
            tracing::warn!(%error, "the profile does not name all nodes of the cluster");
        }
    }
}

/// Notes where the web page is, if there is one.
pub(super) fn page(config: &Config, page: Option<&str>) -> anyhow::Result<()> {
    let path = config.data_dir.join(PAGE);
    let noted = match page {
        Some(page) => std::fs::write(&path, page),
        None => std::fs::remove_file(&path).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        }),
    };
    noted.with_context(|| format!("{} could not be written", path.display()))
}

fn save(profile: &Profile, path: &Path) -> anyhow::Result<()> {
    profile.save(path).with_context(|| format!("the profile {} could not be written", path.display()))
}

/// How a client on this machine reaches an address.
fn url(address: SocketAddr) -> String {
    format!("https://{}", reachable(address))
}

pub(super) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(ip) if ip.is_unspecified() => IpAddr::V6(Ipv6Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}
