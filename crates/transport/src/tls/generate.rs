//! Derives `ca.pem`, `server.pem` and `server.key` from an [`Authority`], and presents that certificate.
//!
//! A standalone server keeps its authority in `ca.key`. A member has no such file: it gets the authority from
//! the cluster's configuration, and until then presents what its files hold, if they verify.
//!
//! Invariants:
//! - [`GeneratedCertificate::refresh`] writes a derived file again if it is missing, damaged or outdated. So
//!   a power cut between two files needs no recovery of its own.
//! - A CA is generated only for a standalone server without any certificate file. The CA that clients trust
//!   is never replaced by accident.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fs, io};

use bbq_http3::crypto_provider;
use bbq_os::files::{self, PRIVATE_MODE};
use rcgen::KeyPair;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;

use super::authority::{Authority, ServerKind, VALIDITY_SECS, new_key};
use super::error::IdentityError;
use super::pem::{self, CertificateFiles};
use super::resolver::ReloadingResolver;
use super::x509;

/// How long before its expiry a certificate is renewed.
const RENEW_BEFORE_SECS: u64 = VALIDITY_SECS / 3;

/// Names that every generated certificate has.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

const PUBLIC_MODE: u32 = 0o644;

/// The paths of the generated files.
#[derive(Clone, Debug)]
pub struct GeneratedFiles {
    /// The root certificates, for clients to trust. The current one comes first.
    pub ca: PathBuf,
    /// A standalone server's [`Authority`].
    pub ca_key: PathBuf,
    /// The server's certificate chain.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
}

impl GeneratedFiles {
    #[must_use]
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join("ca.pem"),
            ca_key: directory.join("ca.key"),
            certificate: directory.join("server.pem"),
            key: directory.join("server.key"),
        }
    }

    /// The files to pass to [`ServerIdentity::load`](super::ServerIdentity::load).
    #[must_use]
    pub fn server_files(&self) -> CertificateFiles {
        CertificateFiles { certificate: self.certificate.clone(), key: self.key.clone() }
    }

    /// Verifies the files that exist, without changing them.
    ///
    /// # Errors
    /// [`IdentityError::Damaged`] for a derived file, which the next start writes again. Any other error
    /// concerns `ca.key`.
    pub fn verify(&self) -> Result<(), IdentityError> {
        if self.ca_key.exists() {
            self.read_authority()?;
        }
        if self.derived().iter().all(|path| path.exists()) {
            let certified = self.read_derived()?;
            if ServerKind::of(&certified.cert[0]) == ServerKind::Standalone {
                self.read_authority()?;
            }
        }
        Ok(())
    }

    /// Makes `authority` the CA of a standalone server that has no certificate files yet. Blocks.
    ///
    /// # Errors
    /// If `ca.key` cannot be written.
    pub fn provide_authority(&self, authority: &Authority) -> Result<(), IdentityError> {
        if self.has_any() {
            return Ok(());
        }
        write_if_different(&self.ca_key, &authority.to_pem(), PRIVATE_MODE).map(drop)
    }

    fn has_any(&self) -> bool {
        self.ca_key.exists() || self.derived().iter().any(|path| path.exists())
    }

    fn derived(&self) -> [&Path; 3] {
        [&self.ca, &self.certificate, &self.key]
    }

    fn read_authority(&self) -> Result<Authority, IdentityError> {
        let unusable = |reason: String| IdentityError::Authority { path: self.ca_key.clone(), reason };
        let text = bbq_os::text_file::read_pem(&self.ca_key).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => unusable(format!("cannot be read: {error}")),
            io::ErrorKind::NotFound => unusable("is missing, but other certificate files exist".to_owned()),
            _ => io_error(&self.ca_key)(error),
        })?;
        let authority = Authority::from_pem(text.as_bytes()).map_err(unusable)?;
        // After a crash during a rotation, the two files still have a root in common.
        match self.read_roots() {
            Ok(roots) if !authority.roots().any(|root| roots.contains(root)) => {
                Err(unusable("holds another CA than ca.pem".to_owned()))
            }
            Ok(_) | Err(_) => Ok(authority),
        }
    }

    fn read_roots(&self) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
        let roots = pem::read_certificates(&self.ca).map_err(damaged(&self.ca))?;
        for root in &roots {
            verify_signature(&self.ca, root, root)?;
        }
        Ok(roots)
    }

    /// Reads the derived files and checks them against each other: the certificates by their signatures, the
    /// key by matching it with the certificate.
    fn read_derived(&self) -> Result<Arc<CertifiedKey>, IdentityError> {
        self.read_certified_key(&self.read_roots()?)
    }

    /// Reads a chain whose certificates were signed by `roots`, in that order, and its key.
    fn read_certified_key(
        &self,
        roots: &[CertificateDer<'static>],
    ) -> Result<Arc<CertifiedKey>, IdentityError> {
        let chain = pem::read_certificates(&self.certificate).map_err(damaged(&self.certificate))?;
        for (certificate, root) in chain.iter().zip(roots) {
            verify_signature(&self.certificate, certificate, root)?;
        }
        pem::load_certified_key(chain, &self.certificate, &self.key, &crypto_provider())
            .map_err(damaged(&self.key))
    }
}

/// The certificate that the server issues to itself, and its files.
#[derive(Debug)]
pub struct GeneratedCertificate {
    files: GeneratedFiles,
    /// The names that the certificate must have.
    names: Vec<String>,
    /// `None` on a member that has not received the cluster's configuration yet. Never locked during I/O.
    issuer: Mutex<Option<(Authority, ServerKind)>>,
    issuer_changed: Notify,
    /// Held while files are written.
    writing: Mutex<()>,
    pub(super) resolver: Arc<ReloadingResolver>,
}

impl GeneratedCertificate {
    fn new(directory: &Path, names: &[String]) -> Self {
        let normalized =
            |name: &str| name.parse().map_or_else(|_| name.to_owned(), |address: IpAddr| address.to_string());
        Self {
            files: GeneratedFiles::in_directory(directory),
            names: LOCAL_NAMES.into_iter().chain(names.iter().map(String::as_str)).map(normalized).collect(),
            issuer: Mutex::default(),
            issuer_changed: Notify::new(),
            writing: Mutex::default(),
            resolver: Arc::default(),
        }
    }

    /// Loads or generates a standalone server's CA, and derives the other files. Blocks.
    ///
    /// The certificate is valid for localhost, 127.0.0.1, ::1 and `names` (host names or addresses).
    ///
    /// # Errors
    /// If the directory holds a cluster member's certificate or cannot be written, `ca.key` is unusable, or a
    /// name is neither a host name nor an address.
    pub fn for_standalone(directory: &Path, names: &[String]) -> Result<Self, IdentityError> {
        let generated = Self::new(directory, names);
        let files = &generated.files;
        if pem::read_certificates(&files.certificate)
            .is_ok_and(|chain| ServerKind::of(&chain[0]) == ServerKind::Member)
        {
            return Err(IdentityError::MemberCertificate { path: files.certificate.clone() });
        }
        let authority = if files.has_any() {
            files.read_authority()?
        } else {
            fs::create_dir_all(directory).map_err(io_error(directory))?;
            Authority::generate()?
        };
        *lock(&generated.issuer) = Some((authority, ServerKind::Standalone));
        generated.refresh(UnixTime::now())?;
        Ok(generated)
    }

    /// The certificate of a cluster member, which needs [`Self::follow_cluster`] to issue one. Blocks.
    #[must_use]
    pub fn for_member(directory: &Path, names: &[String]) -> Self {
        let generated = Self::new(directory, names);
        match generated.files.read_derived() {
            Ok(certified) => generated.resolver.present(certified),
            Err(error) => tracing::info!(
                %error,
                "no usable certificate yet; this node issues one when it has the cluster's configuration"
            ),
        }
        generated
    }

    /// The authority that this server currently uses.
    #[must_use]
    pub fn authority(&self) -> Option<Authority> {
        lock(&self.issuer).as_ref().map(|(authority, _)| authority.clone())
    }

    /// Adopts the authority in the cluster's configuration, for the next [`Self::refresh`].
    pub fn follow_cluster(&self, authority: Authority) {
        let issuer = Some((authority, ServerKind::Member));
        let mut current = lock(&self.issuer);
        if *current != issuer {
            *current = issuer;
            self.issuer_changed.notify_one();
        }
    }

    /// Durably replaces a standalone server's authority, for the next [`Self::refresh`]. Blocks.
    ///
    /// # Errors
    /// If `ca.key` cannot be written. The old authority then stays in use.
    pub fn replace_authority(&self, authority: Authority) -> Result<(), IdentityError> {
        let _writing = lock(&self.writing);
        write_if_different(&self.files.ca_key, &authority.to_pem(), PRIVATE_MODE)?;
        *lock(&self.issuer) = Some((authority, ServerKind::Standalone));
        self.issuer_changed.notify_one();
        Ok(())
    }

    /// Waits until the authority has changed. Only one task may wait.
    pub async fn until_authority_changes(&self) {
        self.issuer_changed.notified().await;
    }

    /// Brings the presented certificate and the files in line with the authority. Blocks.
    ///
    /// # Errors
    /// If a file cannot be written, or a name is invalid. A new certificate is presented even if it could not
    /// be written.
    pub fn refresh(&self, now: UnixTime) -> Result<(), IdentityError> {
        let _writing = lock(&self.writing);
        let Some((authority, kind)) = lock(&self.issuer).clone() else { return Ok(()) };
        let files = &self.files;
        // The authority must be durable before anything that it has signed.
        if kind == ServerKind::Standalone {
            write_if_different(&files.ca_key, &authority.to_pem(), PRIVATE_MODE)?;
        }
        let stored = files.read_certified_key(std::slice::from_ref(authority.root()));
        let problem = match &stored {
            Ok(certified) => self.outdated_part(&certified.cert, (&authority, kind), now).map(str::to_owned),
            Err(_) if files.read_derived().is_ok() => Some("the CA has changed".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        match (stored, problem) {
            (Ok(certified), None) => self.resolver.present(certified),
            (stored, reason) => {
                // While the CA stays, so does the key. One rename then replaces the certificate atomically.
                let key_text = stored.ok().and_then(|_| fs::read_to_string(&files.key).ok());
                let key = key_text.and_then(|text| KeyPair::from_pem(&text).ok());
                let key = key.map_or_else(new_key, Ok)?;
                let is_first = files.derived().iter().all(|path| !path.exists());
                self.issue((&authority, kind), &key, now)?;
                if !is_first {
                    tracing::info!(reason, "issued a new certificate, valid for one year");
                }
            }
        }
        write_if_different(&files.ca, &pem::encode_certificates(authority.roots()), PUBLIC_MODE)?;
        // With a copy of the cluster's key, a directory without its identity could serve alone.
        if kind == ServerKind::Member && files.ca_key.exists() {
            fs::remove_file(&files.ca_key).map_err(io_error(&files.ca_key))?;
        }
        Ok(())
    }

    /// Why a chain that the current CA has signed must be replaced; `None` if it can stay.
    fn outdated_part(
        &self,
        chain: &[CertificateDer<'static>],
        (authority, kind): (&Authority, ServerKind),
        now: UnixTime,
    ) -> Option<&'static str> {
        let names = x509::server_names(&chain[0]);
        if !chain[1..].iter().eq(authority.cross_certificate()) {
            Some("the chain does not match the state of the CA's rotation")
        } else if ServerKind::of(&chain[0]) != kind {
            Some("the server has become a member of a cluster")
        } else if !self.names.iter().all(|name| names.contains(name)) {
            Some("a name is missing")
        } else if x509::expires_at(&chain[0]).is_none_or(|expiry| expiry <= now.as_secs() + RENEW_BEFORE_SECS)
        {
            Some("the certificate expires within four months")
        } else {
            None
        }
    }

    fn issue(
        &self,
        (authority, kind): (&Authority, ServerKind),
        key: &KeyPair,
        now: UnixTime,
    ) -> Result<(), IdentityError> {
        let files = &self.files;
        let mut names = self.earlier_names(authority);
        for name in &self.names {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        let chain = authority.issue(kind, names, key, now)?;
        let chain_text = pem::encode_certificates(&chain);
        let key_der = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let certified = CertifiedKey::from_der(chain, key_der, &crypto_provider())
            .map_err(|error| IdentityError::unusable(&files.key, &error))?;
        self.resolver.present(Arc::new(certified));
        write_if_different(&files.key, &key.serialize_pem(), PRIVATE_MODE)?;
        write_if_different(&files.certificate, &chain_text, PUBLIC_MODE)
    }

    /// The names in the last intact certificate. They are kept, because clients may still use them although
    /// `tls.names` was not passed again.
    fn earlier_names(&self, authority: &Authority) -> Vec<String> {
        let stored_roots = self.files.read_roots().unwrap_or_default();
        let is_intact = |certificate: &CertificateDer<'static>| {
            authority
                .roots()
                .chain(&stored_roots)
                .any(|root| x509::verify_signature(certificate, root).is_ok())
        };
        let stored = || pem::read_certificates(&self.files.certificate).ok()?.into_iter().next();
        let presented = self.resolver.current().and_then(|certified| certified.cert.first().cloned());
        let earlier = presented.or_else(|| stored().filter(is_intact));
        earlier.map_or_default(|certificate| x509::server_names(&certificate))
    }
}

/// Like [`GeneratedCertificate::for_standalone`], for a caller that needs only the files.
///
/// # Errors
/// Those of [`GeneratedCertificate::for_standalone`].
pub fn generate_if_absent(directory: &Path, names: &[String]) -> Result<GeneratedFiles, IdentityError> {
    Ok(GeneratedCertificate::for_standalone(directory, names)?.files)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn verify_signature(
    path: &Path,
    certificate: &CertificateDer<'_>,
    root: &CertificateDer<'_>,
) -> Result<(), IdentityError> {
    x509::verify_signature(certificate, root).map_err(|error| IdentityError::Damaged {
        path: path.to_owned(),
        reason: format!("{}: has no valid signature by the current CA ({error})", path.display()),
    })
}

fn damaged(path: &Path) -> impl Fn(IdentityError) -> IdentityError {
    |error| {
        let reason = match error {
            IdentityError::Missing { path } => format!("{}: is missing", path.display()),
            other => other.to_string(),
        };
        IdentityError::Damaged { path: path.to_owned(), reason }
    }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> IdentityError {
    |source| IdentityError::Io { path: path.to_owned(), source }
}

/// Replaces a file atomically and durably, unless it already holds `text`.
fn write_if_different(path: &Path, text: &str, mode: u32) -> Result<(), IdentityError> {
    if fs::read(path).is_ok_and(|stored| stored == text.as_bytes()) {
        return Ok(());
    }
    files::replace(path, text.as_bytes(), mode).map_err(io_error(path))
}
