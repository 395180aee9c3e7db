//! Generates a private CA and a server certificate, and renews the certificate, which is valid for a year.
//! The CA's key is kept, with mode 0600, to sign the certificates of nodes that join the cluster. The two
//! certificates and their two keys are called a set.
//!
//! Invariants:
//! - Each file appears atomically. The only file that is ever replaced is the server certificate, on renewal.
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

const CA_FILE: &str = "ca.pem";
/// The CA's private key, which is needed only to issue and renew certificates.
const CA_KEY_FILE: &str = "ca.key";
const CERTIFICATE_FILE: &str = "server.pem";
const KEY_FILE: &str = "server.key";
/// The file that holds the whole set while the individual files are being written. After a crash, the next
/// start writes the missing files from it.
const BUNDLE_FILE: &str = "tls.unfinished";

/// Tells the operator how to recover if a generated file has changed.
pub const GENERATED_ADVICE: &str = "the server generated that file: restore it from a backup, or move \
    ca.pem, server.pem and server.key away so that the next start generates new ones (clients then need \
    the new ca.pem); to use your own certificate, set tls.certificate and tls.key";

/// How long a server certificate is valid.
const VALIDITY_SECS: u64 = 365 * 24 * 3600;
/// How long before its expiry a certificate is renewed.
const RENEW_BEFORE_SECS: u64 = VALIDITY_SECS / 3;
/// The `notBefore` of every server certificate: 2020-01-01, in seconds since the Unix epoch. It is fixed in
/// the past, so that a certificate is valid even if the clock was ahead when it was issued.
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
            ca_key: ca.with_file_name(CA_KEY_FILE),
            ca,
            certificate: files.certificate.clone(),
            key: files.key.clone(),
        })
    }

    fn in_directory(directory: &Path) -> Self {
        Self {
            ca: directory.join(CA_FILE),
            ca_key: directory.join(CA_KEY_FILE),
            certificate: directory.join(CERTIFICATE_FILE),
            key: directory.join(KEY_FILE),
        }
    }

    /// Reads the CA, the certificate and the key, and checks them for corruption: the certificates by their
    /// signatures, the key by matching it with the certificate.
    pub(super) fn read(&self, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, IdentityError> {
        let damaged = |path: &Path, reason: String| IdentityError::Damaged { path: path.to_owned(), reason };
        let read_certificates =
            |path: &Path| pem::read_certificates(path).map_err(|error| damaged(path, error.to_string()));
        let (ca, certificate) = (read_certificates(&self.ca)?, read_certificates(&self.certificate)?);
        for (path, chain, signer) in
            [(&self.ca, &ca, "by itself"), (&self.certificate, &certificate, "by ca.pem")]
        {
            x509::verify_signature(&chain[0], &ca[0]).map_err(|error| {
                damaged(path, format!("{}: has no valid signature {signer} ({error})", path.display()))
            })?;
        }
        pem::load_certified_key(certificate, &self.certificate, &self.key, provider)
            .map_err(|error| damaged(&self.key, error.to_string()))
    }

    fn verify(&self) -> Result<(), IdentityError> {
        self.read(&super::provider()).map(drop)
    }

    /// Returns the name of one file of the set that exists, and the name of one that is missing. The CA's key
    /// file is ignored.
    fn first_present_and_absent(&self) -> (Option<&'static str>, Option<&'static str>) {
        let files = [(CA_FILE, &self.ca), (CERTIFICATE_FILE, &self.certificate), (KEY_FILE, &self.key)];
        let first =
            |exists: bool| files.iter().find(|(_, path)| path.exists() == exists).map(|(name, _)| *name);
        (first(true), first(false))
    }

    /// The name, path, text and mode of each file.
    fn with_contents<'a>(&'a self, set: &'a CertificateSet) -> [(&'static str, &'a Path, &'a str, u32); 4] {
        [
            // Written first, because the set counts as complete once the other three exist.
            (CA_KEY_FILE, &self.ca_key, &set.ca_key, 0o600),
            (KEY_FILE, &self.key, &set.key, 0o600),
            (CA_FILE, &self.ca, &set.ca, 0o644),
            (CERTIFICATE_FILE, &self.certificate, &set.certificate, 0o644),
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
    generate_or_resume(directory, names, &files)?;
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
    match (files.first_present_and_absent(), directory.join(BUNDLE_FILE).exists()) {
        ((_, None), false) => files.verify(),
        ((Some(present), Some(absent)), false) => Err(incomplete_error(directory, present, absent)),
        ((None, _), _) | (_, true) => Ok(()),
    }
}

/// Generates a set, or finishes an interrupted one.
fn generate_or_resume(
    directory: &Path,
    names: &[String],
    files: &GeneratedFiles,
) -> Result<(), IdentityError> {
    match (files.first_present_and_absent(), directory.join(BUNDLE_FILE).exists()) {
        ((_, None), false) => return Ok(()),
        ((Some(_), _), true) => return unpack_bundle(directory, files),
        ((Some(present), Some(absent)), false) => return Err(incomplete_error(directory, present, absent)),
        // No file was installed yet, so any unfinished set can be discarded.
        ((None, _), _) => {}
    }
    let set = generate(names)?;
    write_bundle(directory, &set)?;
    unpack_bundle(directory, files)
}

/// Writes the set that the cluster issued for this node into `directory`.
///
/// # Errors
/// If the directory cannot be written, or already has certificate files.
pub fn install(directory: &Path, set: &CertificateSet) -> Result<(), IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    if let (Some(present), _) = files.first_present_and_absent() {
        return Err(incomplete_error(directory, present, BUNDLE_FILE));
    }
    write_bundle(directory, set)?;
    unpack_bundle(directory, &files)?;
    files.verify()
}

/// Issues a certificate for another node, signed by the CA in `directory`.
///
/// # Errors
/// If the CA's key is missing, or a name is neither a host name nor an address.
pub fn issue(directory: &Path, names: &[String]) -> Result<CertificateSet, IdentityError> {
    issue_with_key(&GeneratedFiles::in_directory(directory), names, &KeyPair::generate()?, UnixTime::now())
}

/// Renews the certificate if it expires within four months or lacks one of `names`, and returns whether it
/// did. The key is kept, so that one rename replaces the certificate atomically.
///
/// # Errors
/// If the CA's key is missing or wrong, or the directory cannot be written. The old certificate then stays.
pub fn renew(directory: &Path, names: &[String], now: UnixTime) -> Result<bool, IdentityError> {
    let files = GeneratedFiles::in_directory(directory);
    let current = files.read(&super::provider())?;
    let current_names = x509::server_names(&current.cert[0]);
    let normalized =
        |name: &String| name.parse().map_or_else(|_| name.clone(), |address: IpAddr| address.to_string());
    let missing_names: Vec<_> =
        names.iter().map(normalized).filter(|name| !current_names.contains(name)).collect();
    if missing_names.is_empty()
        && x509::expires_at(&current.cert[0]).is_some_and(|expiry| expiry > now.as_secs() + RENEW_BEFORE_SECS)
    {
        return Ok(false);
    }
    let set = issue_with_key(
        &files,
        &[current_names, missing_names].concat(),
        &KeyPair::from_pem(&read_text(&files.key)?)?,
        now,
    )?;
    let temporary_path =
        write_temporary(directory, CERTIFICATE_FILE, &set.certificate, 0o644).map_err(io_error(directory))?;
    // Verify before the rename: if ca.key does not match ca.pem, the next start would reject the new
    // certificate.
    GeneratedFiles { certificate: temporary_path.clone(), ..files.clone() }
        .verify()
        .map_err(|_| IdentityError::KeyMismatch { certificate: files.ca, key: files.ca_key })?;
    fs::rename(temporary_path, &files.certificate)
        .and_then(|()| sync_directory(directory))
        .map_err(io_error(directory))?;
    Ok(true)
}

fn issue_with_key(
    files: &GeneratedFiles,
    names: &[String],
    key: &KeyPair,
    now: UnixTime,
) -> Result<CertificateSet, IdentityError> {
    let (ca, ca_key) = (read_text(&files.ca)?, read_text(&files.ca_key)?);
    let certificate = sign_server_certificate(
        names,
        key,
        &Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&ca_key)?)?,
        now,
    )?;
    Ok(CertificateSet { ca, ca_key, certificate, key: key.serialize_pem() })
}

fn read_text(path: &Path) -> Result<String, IdentityError> {
    fs::read_to_string(path).map_err(io_error(path))
}

/// Durably writes the whole set to [`BUNDLE_FILE`].
fn write_bundle(directory: &Path, set: &CertificateSet) -> Result<(), IdentityError> {
    // Remove any CA key left by an interrupted set whose other files were never installed.
    let stale_ca_key = directory.join(CA_KEY_FILE);
    if stale_ca_key.exists() {
        fs::remove_file(&stale_ca_key).map_err(io_error(&stale_ca_key))?;
    }
    let write = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        fs::rename(
            write_temporary(directory, BUNDLE_FILE, &set.to_bundle(), 0o600)?,
            directory.join(BUNDLE_FILE),
        )?;
        sync_directory(directory)
    };
    write().map_err(io_error(directory))
}

/// Writes the missing files of the set in [`BUNDLE_FILE`], and removes the bundle once they are durable.
///
/// Existing files are never overwritten. If one of them is from a different set while others are missing,
/// this fails rather than mix two sets.
fn unpack_bundle(directory: &Path, files: &GeneratedFiles) -> Result<(), IdentityError> {
    let bundle_path = directory.join(BUNDLE_FILE);
    let (present, absent) = files.first_present_and_absent();
    if let Some(absent) = absent.or_else(|| (!files.ca_key.exists()).then_some(CA_KEY_FILE)) {
        let bundle = fs::read_to_string(&bundle_path).map_err(io_error(&bundle_path))?;
        let mixed_sets_error = incomplete_error(directory, present.unwrap_or(BUNDLE_FILE), absent);
        let Some(set) = CertificateSet::from_bundle(&bundle) else { return Err(mixed_sets_error) };
        for (_, path, text, _) in files.with_contents(&set) {
            if path.exists() && fs::read_to_string(path).map_err(io_error(path))? != text {
                return Err(mixed_sets_error);
            }
        }
        for (name, path, text, mode) in files.with_contents(&set) {
            if !path.exists() {
                let result = write_temporary(directory, name, text, mode)
                    .and_then(|temporary_path| fs::rename(temporary_path, path));
                result.map_err(io_error(path))?;
            }
        }
    }
    sync_directory(directory).map_err(io_error(directory))?;
    fs::remove_file(&bundle_path).map_err(io_error(&bundle_path))?;
    sync_directory(directory).map_err(io_error(directory))
}

fn incomplete_error(directory: &Path, present: &'static str, absent: &'static str) -> IdentityError {
    IdentityError::Incomplete { directory: directory.to_owned(), present, absent }
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> IdentityError {
    |source| IdentityError::Io { path: path.to_owned(), source }
}

fn sync_directory(directory: &Path) -> io::Result<()> {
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
    fn from_bundle(bundle: &str) -> Option<Self> {
        let mut parts = bundle.match_indices("-----BEGIN ").map(|(offset, _)| offset).collect::<Vec<_>>();
        parts.push(bundle.len());
        let mut parts = parts.windows(2).map(|pair| bundle[pair[0]..pair[1]].to_owned());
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
    let ca_key_pem = ca_key.serialize_pem();
    let ca = CertifiedIssuer::self_signed(ca, ca_key)?;
    let key = KeyPair::generate()?;
    let (certificate, key) =
        (sign_server_certificate(names, &key, &ca, UnixTime::now())?, key.serialize_pem());
    Ok(CertificateSet { ca: ca.pem(), ca_key: ca_key_pem, certificate, key })
}

/// Signs a server certificate for `names` and the local names. Returns the certificate as PEM.
fn sign_server_certificate(
    names: &[String],
    key: &KeyPair,
    ca: &Issuer<'_, KeyPair>,
    now: UnixTime,
) -> Result<String, rcgen::Error> {
    let mut all_names: Vec<String> = LOCAL_NAMES.iter().map(|name| (*name).to_owned()).collect();
    all_names.extend(names.iter().filter(|name| !LOCAL_NAMES.contains(&name.as_str())).cloned());
    let mut server = CertificateParams::new(all_names)?;
    server.distinguished_name.push(DnType::CommonName, "BBQ server");
    server.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Nodes also use it as their client certificate.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    server.use_authority_key_identifier_extension = true;
    let date = |seconds| time::OffsetDateTime::UNIX_EPOCH + Duration::from_secs(seconds);
    (server.not_before, server.not_after) =
        (date(VALID_FROM), date(now.as_secs().max(VALID_FROM) + VALIDITY_SECS));
    // Use a random serial number. The default is derived from the key, so it would repeat after a renewal,
    // and browsers reject a reused serial number.
    server.serial_number = Some(rand::random::<u64>().into());
    Ok(server.signed_by(key, ca)?.pem())
}

/// Writes and syncs a temporary file, for the caller to rename to `name`.
fn write_temporary(directory: &Path, name: &str, text: &str, mode: u32) -> io::Result<PathBuf> {
    let path = directory.join(format!(".{name}.new"));
    // Remove any file left by a crash, because it may have wider permissions than `mode`.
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
