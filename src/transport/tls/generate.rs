//! Generates a private CA and a server certificate, and renews the certificate, which is valid for a year.
//! The CA's key is kept, with mode 0600, to sign the certificates of nodes that join the cluster.
//!
//! Invariants:
//! - Files appear atomically. Only a renewal replaces one, and only the certificate.
//! - The signatures and the key are verified on every read, which detects corruption.
//! - After a power cut at any point, the next start either completes the same set or generates a new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::sign::CertifiedKey;

use super::{CertificateFiles, IdentityError, pem, x509};

const CA: &str = "ca.pem";
/// Needed only to issue and renew certificates.
const CA_KEY: &str = "ca.key";
const CERTIFICATE: &str = "server.pem";
const KEY: &str = "server.key";
/// Holds the whole set while the individual files are being written, so that a crash can be recovered from.
const UNFINISHED: &str = "tls.unfinished";

/// Tells the operator how to recover if a generated file has changed.
pub const GENERATED_ADVICE: &str = "the server generated that file: put a copy of it back, or move ca.pem, \
    server.pem and server.key away, then the next start generates new ones, and clients need the new \
    ca.pem; a certificate of your own goes into tls.certificate and tls.key";

/// The validity of a certificate, and how long before its expiry it is renewed, in seconds.
const VALIDITY_SECS: u64 = 365 * 24 * 3600;
const RENEW_BEFORE_SECS: u64 = VALIDITY_SECS / 3;
/// 2020-01-01. `notBefore` is fixed in the past, so a certificate issued under a fast clock is still valid.
pub(super) const VALID_FROM: u64 = 1_577_836_800;

/// Names that every generated certificate has.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The paths of the generated files.
#[derive(Clone, Debug)]
pub struct GeneratedFiles {
    /// The CA's certificate, for clients to trust.
    pub ca: PathBuf,
    /// The CA's private key.
    pub ca_key: PathBuf,
    /// The server's certificate.
    pub certificate: PathBuf,
    /// The server's private key.
    pub key: PathBuf,
}

impl GeneratedFiles {
    /// The files to pass to [`ServerIdentity::load`](super::ServerIdentity::load).
    #[must_use]
    pub fn server_files(&self) -> CertificateFiles {
        CertificateFiles {
            certificate: self.certificate.clone(),
            key: self.key.clone(),
            generated_ca: Some(self.ca.clone()),
        }
    }

    /// The generated set that `files` belong to; `None` for an operator's own certificate.
    pub(super) fn from_server_files(files: &CertificateFiles) -> Option<Self> {
        let ca = files.generated_ca.clone()?;
        Some(Self {
            ca_key: ca.with_file_name(CA_KEY),
            ca,
            certificate: files.certificate.clone(),
            key: files.key.clone(),
        })
    }

    fn in_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join(CA),
            ca_key: directory.join(CA_KEY),
            certificate: directory.join(CERTIFICATE),
            key: directory.join(KEY),
        }
    }

    /// Reads the CA, the certificate and the key, and checks them for corruption: the certificates by their
    /// signatures, the key by matching it with the certificate.
    pub(super) fn read(&self, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, IdentityError> {
        let damaged = |path: &Path, reason: String| IdentityError::Damaged { path: path.to_owned(), reason };
        let read = |path: &Path| pem::certificates(path).map_err(|error| damaged(path, error.to_string()));
        let (ca, certificate) = (read(&self.ca)?, read(&self.certificate)?);
        for (path, signed, by) in
            [(&self.ca, &ca, "by itself"), (&self.certificate, &certificate, "by ca.pem")]
        {
            x509::verify_signature(&signed[0], &ca[0]).map_err(|error| {
                damaged(path, format!("{}: has no valid signature {by} ({error})", path.display()))
            })?;
        }
        pem::certified_key(certificate, &self.certificate, &self.key, provider)
            .map_err(|error| damaged(&self.key, error.to_string()))
    }

    fn verify(&self) -> Result<(), IdentityError> {
        self.read(&super::provider()).map(drop)
    }

    /// The first file that exists, and the first that does not.
    fn first_present_and_absent(&self) -> (Option<&'static str>, Option<&'static str>) {
        let all = [(CA, &self.ca), (CERTIFICATE, &self.certificate), (KEY, &self.key)];
        let first = |there: bool| all.iter().find(|(_, path)| path.exists() == there).map(|(name, _)| *name);
        (first(true), first(false))
    }

    /// The name, path, text and mode of each file.
    fn with_contents<'a>(&'a self, set: &'a CertificateSet) -> [(&'static str, &'a Path, &'a str, u32); 4] {
        [
            // Written first, because the set counts as complete once the other three exist.
            (CA_KEY, &self.ca_key, &set.ca_key, 0o600),
            (KEY, &self.key, &set.key, 0o600),
            (CA, &self.ca, &set.ca, 0o644),
            (CERTIFICATE, &self.certificate, &set.certificate, 0o644),
        ]
    }
}

/// Generates a CA and a server certificate in `directory` unless they exist, and verifies them.
///
/// The certificate is valid for localhost, 127.0.0.1, ::1 and `names` (host names or addresses).
///
/// # Errors
/// If the directory cannot be written, a name is neither a host name nor an address, or the existing set is
/// incomplete or damaged.
pub fn generate_if_absent(directory: &Path, names: &[String]) -> Result<GeneratedFiles, IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    complete(directory, names, &files)?;
    files.verify()?;
    Ok(files)
}

/// Verifies the set in `directory` without changing it. An absent or unfinished set passes, because the next
/// start completes it.
///
/// # Errors
/// If the set is incomplete or damaged.
pub fn verify_generated(directory: &Path) -> Result<(), IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    match (files.first_present_and_absent(), directory.join(UNFINISHED).exists()) {
        ((_, None), false) => files.verify(),
        ((Some(present), Some(absent)), false) => Err(incomplete(directory, present, absent)),
        ((None, _), _) | (_, true) => Ok(()),
    }
}

/// Generates a set, or finishes an interrupted one.
fn complete(directory: &Path, names: &[String], files: &GeneratedFiles) -> Result<(), IdentityError> {
    match (files.first_present_and_absent(), directory.join(UNFINISHED).exists()) {
        ((_, None), false) => return Ok(()),
        ((Some(_), _), true) => return finish(directory, files),
        ((Some(present), Some(absent)), false) => return Err(incomplete(directory, present, absent)),
        // No file was installed yet, so any unfinished set can be discarded.
        ((None, _), _) => {}
    }
    let set = generate(names)?;
    write_bundle(directory, &set)?;
    finish(directory, files)
}

/// Writes the set that the cluster issued for this node into `directory`.
///
/// # Errors
/// If the directory cannot be written, or already has certificate files.
pub fn install(directory: &Path, set: &CertificateSet) -> Result<(), IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    if let (Some(present), _) = files.first_present_and_absent() {
        return Err(incomplete(directory, present, UNFINISHED));
    }
    write_bundle(directory, set)?;
    finish(directory, &files)?;
    files.verify()
}

/// Issues a certificate for another node, signed by the CA in `directory`.
///
/// # Errors
/// If the CA's key is missing, or a name is neither a host name nor an address.
pub fn issue(directory: &Path, names: &[String]) -> Result<CertificateSet, IdentityError> {
    issue_for(&GeneratedFiles::in_directory(directory), names, &KeyPair::generate()?, UnixTime::now())
}

/// Renews the certificate if it expires within four months or lacks one of `names`, and returns whether it
/// did. The key is kept, so that one rename replaces the certificate atomically.
///
/// # Errors
/// If the CA's key is missing or wrong, or the directory cannot be written. The old certificate then stays.
pub fn renew(directory: &Path, names: &[String], now: UnixTime) -> Result<bool, IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    let old = files.read(&super::provider())?;
    let known = x509::server_names(&old.cert[0]);
    let normalized =
        |name: &String| name.parse().map_or_else(|_| name.clone(), |address: IpAddr| address.to_string());
    let new: Vec<_> = names.iter().map(normalized).filter(|name| !known.contains(name)).collect();
    if new.is_empty()
        && x509::expires_at(&old.cert[0]).is_some_and(|end| end > now.as_secs() + RENEW_BEFORE_SECS)
    {
        return Ok(false);
    }
    let set = issue_for(&files, &[known, new].concat(), &KeyPair::from_pem(&read_text(&files.key)?)?, now)?;
    let staged = stage(directory, CERTIFICATE, &set.certificate, 0o644).map_err(io_error(directory))?;
    // If ca.key does not match ca.pem, the next start would reject the new certificate.
    GeneratedFiles { certificate: staged.clone(), ..files.clone() }
        .verify()
        .map_err(|_| IdentityError::KeyMismatch { certificate: files.ca, key: files.ca_key })?;
    fs::rename(staged, &files.certificate).and_then(|()| sync(directory)).map_err(io_error(directory))?;
    Ok(true)
}

fn issue_for(
    files: &GeneratedFiles,
    names: &[String],
    key: &KeyPair,
    now: UnixTime,
) -> Result<CertificateSet, IdentityError> {
    let (ca, ca_key) = (read_text(&files.ca)?, read_text(&files.ca_key)?);
    let certificate = sign(names, key, &Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&ca_key)?)?, now)?;
    Ok(CertificateSet { ca, ca_key, certificate, key: key.serialize_pem() })
}

fn read_text(path: &Path) -> Result<String, IdentityError> {
    fs::read_to_string(path).map_err(io_error(path))
}

/// Durably writes the whole set to [`UNFINISHED`].
fn write_bundle(directory: &Path, set: &CertificateSet) -> Result<(), IdentityError> {
    // A leftover from an interrupted set whose other files were never installed.
    let old = directory.join(CA_KEY);
    if old.exists() {
        fs::remove_file(&old).map_err(io_error(&old))?;
    }
    let write = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        fs::rename(stage(directory, UNFINISHED, &set.to_bundle(), 0o600)?, directory.join(UNFINISHED))?;
        sync(directory)
    };
    write().map_err(io_error(directory))
}

/// Writes the missing files of the set in [`UNFINISHED`], and removes that file once they are durable.
///
/// Existing files are never overwritten. If one of them is from a different set while others are missing,
/// this fails rather than mix the two.
fn finish(directory: &Path, files: &GeneratedFiles) -> Result<(), IdentityError> {
    let unfinished = directory.join(UNFINISHED);
    let (present, absent) = files.first_present_and_absent();
    if let Some(absent) = absent.or_else(|| (!files.ca_key.exists()).then_some(CA_KEY)) {
        let all = fs::read_to_string(&unfinished).map_err(io_error(&unfinished))?;
        let foreign = incomplete(directory, present.unwrap_or(UNFINISHED), absent);
        let Some(set) = CertificateSet::from_bundle(&all) else { return Err(foreign) };
        for (_, path, text, _) in files.with_contents(&set) {
            if path.exists() && fs::read_to_string(path).map_err(io_error(path))? != text {
                return Err(foreign);
            }
        }
        for (name, path, text, mode) in files.with_contents(&set) {
            if !path.exists() {
                let named = stage(directory, name, text, mode).and_then(|staged| fs::rename(staged, path));
                named.map_err(io_error(path))?;
            }
        }
    }
    sync(directory).map_err(io_error(directory))?;
    fs::remove_file(&unfinished).map_err(io_error(&unfinished))?;
    sync(directory).map_err(io_error(directory))
}

fn incomplete(directory: &Path, present: &'static str, absent: &'static str) -> IdentityError {
    IdentityError::Incomplete { directory: directory.to_owned(), present, absent }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> IdentityError {
    |source| IdentityError::Io { path: path.to_owned(), source }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// A server certificate, its CA and both private keys, as PEM.
#[derive(Clone)]
pub struct CertificateSet {
    pub ca: String,
    pub ca_key: String,
    /// The server's certificate.
    pub certificate: String,
    pub key: String,
}

impl CertificateSet {
    fn to_bundle(&self) -> String {
        [self.key.as_str(), &self.ca, &self.certificate, &self.ca_key].concat()
    }

    /// The inverse of `to_bundle`; `None` unless there are exactly four PEM sections.
    fn from_bundle(all: &str) -> Option<Self> {
        let mut parts = all.match_indices("-----BEGIN ").map(|(at, _)| at).collect::<Vec<_>>();
        parts.push(all.len());
        let mut parts = parts.windows(2).map(|pair| all[pair[0]..pair[1]].to_owned());
        let (key, ca) = (parts.next()?, parts.next()?);
        let set = Self { key, ca, certificate: parts.next()?, ca_key: parts.next()? };
        parts.next().is_none().then_some(set)
    }
}

fn generate(names: &[String]) -> Result<CertificateSet, rcgen::Error> {
    let mut ca = CertificateParams::new(Vec::new())?;
    ca.distinguished_name.push(DnType::CommonName, "BBQ local CA");
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let ca_key = KeyPair::generate()?;
    let text = ca_key.serialize_pem();
    let ca = CertifiedIssuer::self_signed(ca, ca_key)?;
    let key = KeyPair::generate()?;
    let (certificate, key) = (sign(names, &key, &ca, UnixTime::now())?, key.serialize_pem());
    Ok(CertificateSet { ca: ca.pem(), ca_key: text, certificate, key })
}

/// Signs a server certificate for `names` and the local names. Returns PEM.
fn sign(
    names: &[String],
    key: &KeyPair,
    ca: &Issuer<'_, KeyPair>,
    now: UnixTime,
) -> Result<String, rcgen::Error> {
    let mut all: Vec<String> = LOCAL_NAMES.iter().map(|name| (*name).to_owned()).collect();
    all.extend(names.iter().filter(|name| !LOCAL_NAMES.contains(&name.as_str())).cloned());
    let mut server = CertificateParams::new(all)?;
    server.distinguished_name.push(DnType::CommonName, "BBQ server");
    server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Nodes also use it as their client certificate.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    server.use_authority_key_identifier_extension = true;
    let date = |seconds| time::OffsetDateTime::UNIX_EPOCH + Duration::from_secs(seconds);
    (server.not_before, server.not_after) =
        (date(VALID_FROM), date(now.as_secs().max(VALID_FROM) + VALIDITY_SECS));
    // The default serial is derived from the key, which a renewal keeps, and browsers reject a reused serial.
    server.serial_number = Some(rand::random::<u64>().into());
    Ok(server.signed_by(key, ca)?.pem())
}

/// Writes and syncs a temporary file, for the caller to rename to `name`.
fn stage(directory: &Path, name: &str, text: &str, mode: u32) -> io::Result<PathBuf> {
    let path = directory.join(format!(".{name}.new"));
    // A file left by a crash may have wider permissions than `mode`.
    match fs::remove_file(&path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(path)
}
