//! Why certificates or keys could not be loaded or generated.

use std::path::{Path, PathBuf};

/// Tells the operator how to recover if a standalone server's `ca.key` is unusable.
pub const AUTHORITY_ADVICE: &str = "that file holds the server's CA: restore your own copy of it (`bbq \
    backup` has none), and move ca.pem, server.pem and server.key away, which the next start derives from \
    it. If you have no copy, move ca.key away too, so that the next start generates a new CA (clients then \
    need the new ca.pem)";

/// A certificate, a key or their directory cannot be used. Each message names the file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("{path}: no such file; correct the path, or let the server generate its own certificate")]
    Missing { path: PathBuf },
    /// The file exists but cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is not PEM, or its base64 is damaged.
    #[error("{path}: not a PEM file ({reason}); it must contain `-----BEGIN ...-----` sections")]
    NotPem {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error(
        "{path}: contains no certificate; it must have a `-----BEGIN CERTIFICATE-----` section, which \
         `openssl x509 -in OLD -out NEW` makes of a TRUSTED CERTIFICATE"
    )]
    NoCertificate { path: PathBuf },
    /// The file is PEM and holds no private key.
    #[error("{path}: contains no private key; it must have a `-----BEGIN PRIVATE KEY-----` section")]
    NoKey { path: PathBuf },
    /// The certificate or key does not parse, or its kind is not supported.
    #[error("{path}: {reason}")]
    Unusable {
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
    #[error("{key}: does not match the first certificate in {certificate}")]
    KeyMismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// A standalone server's `ca.key` is missing or damaged, or belongs to another CA.
    #[error("{path}: {reason}; {AUTHORITY_ADVICE}")]
    Authority { path: PathBuf, reason: String },
    /// A standalone server found a cluster member's certificate in its directory.
    #[error(
        "{path} is the certificate of a cluster node, but this server is not in a cluster. It does not \
         start, because the cluster's clients would take it for the cluster. If the other nodes are up, let \
         this one join with `cluster.peers`, the secret and an empty data directory. If most are lost for good, run \
         `bbq cluster force-new` on a surviving node's directory. To serve this data alone, move ca.pem, \
         server.pem, server.key and any ca.key away, and give the clients the new ca.pem"
    )]
    MemberCertificate { path: PathBuf },
    /// A file that is derived from the CA does not verify.
    #[error("{reason}")]
    Damaged {
        path: PathBuf,
        /// The problem, including the file's name.
        reason: String,
    },
    #[error("cannot generate a certificate: {0}")]
    Generate(#[from] rcgen::Error),
}

impl IdentityError {
    pub(super) fn unusable(path: &Path, reason: &dyn std::fmt::Display) -> Self {
        Self::Unusable { path: path.to_owned(), reason: reason.to_string() }
    }
}
