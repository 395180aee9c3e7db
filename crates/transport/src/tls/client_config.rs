//! The settings for verifying client certificates.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Whether clients must present a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientAuth {
    /// The server does not request a certificate.
    Off,
    /// The server requests a certificate. A client that has none needs a token.
    #[default]
    Optional,
    /// The handshake fails if the client has no certificate.
    Required,
}

/// The files and the mode for verifying client certificates.
#[derive(Clone, Debug)]
pub struct ClientAuthConfig {
    /// The PEM file with the trusted CA certificates.
    pub ca: PathBuf,
    /// The PEM file with the certificate revocation lists (CRLs) of those CAs.
    pub crl: Option<PathBuf>,
    pub auth: ClientAuth,
}
