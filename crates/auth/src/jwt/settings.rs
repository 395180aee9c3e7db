//! The `[jwt]` section of the configuration.

use std::net::IpAddr;
use std::path::PathBuf;

use http::Uri;
use serde::{Deserialize, Serialize};

/// Selects the trusted issuer and the claims to read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JwtSettings {
    /// The required value of `iss`. Empty, the default, disables JWTs.
    pub issuer: String,
    /// A value that `aud` must include. A JWT without `aud` needs a word in `grants_claim` that starts with this value and
    /// `/`. Required with `issuer`.
    pub audience: String,
    /// The path or URL of the issuer's JWKS. Empty, the default, uses OpenID Connect discovery. The server polls the
    /// keys every 5 minutes, through `https_proxy` or `all_proxy`, except for the hosts in `no_proxy`. SOCKS is not
    /// supported.
    pub keys: String,
    /// A PEM file with the CAs to trust for that URL. Default: the system's CAs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// A file with a bearer token for the URL in `keys`, such as that of a Kubernetes service account. The file is read
    /// at each use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys_token_file: Option<PathBuf>,
    /// The tolerated clock skew for `exp` and `nbf`, in milliseconds. Default: 30 s.
    pub leeway_ms: u64,
    /// The longest accepted lifetime of a JWT, in milliseconds. Default: 29 h, which covers Entra's tokens. 0 means no limit.
    pub lifetime_max_ms: u64,
    /// The claim that lists the grants, or a JSON pointer such as `/a/b`. Default: `bbq_grants`. Unless the
    /// claim has `bbq` in its name, each grant needs the prefix `bbq:`.
    pub grants_claim: String,
    /// The claim that names the caller, for limits, sessions and `bbq token create --for jwt:`. Default: `sub`. A JWT
    /// with its own grants has the token name `jwt:NAME`.
    pub name_claim: String,
}

impl Default for JwtSettings {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            audience: String::new(),
            keys: String::new(),
            ca: None,
            keys_token_file: None,
            leeway_ms: 30_000,
            lifetime_max_ms: 29 * 60 * 60 * 1000,
            grants_claim: "bbq_grants".to_owned(),
            name_claim: "sub".to_owned(),
        }
    }
}

impl JwtSettings {
    /// Whether `keys` names a file.
    #[must_use]
    pub fn has_key_file(&self) -> bool {
        !self.keys.is_empty() && !self.keys.contains("://")
    }

    /// Returns the first invalid setting and its problem.
    pub fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if *self == Self::default() {
            Ok(())
        } else if self.issuer.is_empty() {
            Err(("jwt.issuer", "is missing; set it to the `iss` of your JWTs"))
        } else if self.audience.is_empty() {
            Err(("jwt.audience", "is missing; without it, JWTs for other services would be accepted"))
        } else if self.keys.is_empty() && !is_safe_url(&self.issuer) {
            Err(("jwt.keys", "is missing, and jwt.issuer is not an https URL; set a JWKS file or URL"))
        } else if self.keys.contains("://") && !is_safe_url(&self.keys) {
            Err(("jwt.keys", "must be a file or an https URL; http is allowed only on loopback"))
        } else if self.keys_token_file.is_some() && !self.keys.contains("://") {
            Err((
                "jwt.keys",
                "must be a URL with jwt.keys_token_file, so that the token goes to no other host",
            ))
        } else {
            Ok(())
        }
    }
}

/// Whether keys from `url` are safe from tampering in transit: it must be HTTPS, or HTTP on loopback.
#[must_use]
pub fn is_safe_url(url: &str) -> bool {
    let Ok(url) = url.parse::<Uri>() else { return false };
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    url.scheme_str() == Some("https") || url.scheme_str() == Some("http") && is_loopback
}
