//! A CA and a server certificate of our own. The certificate lasts a year, and is renewed.
//!
//! The CA's key stays beside them, for its owner alone: it signs the certificates of other nodes of a cluster.
//!
//! Always true:
//! - only a renewal replaces a file, and only the certificate;
//! - a file that is there is complete;
//! - a set that is used is as it was made: each certificate has the signature that it was given, and the key is that of the server's;
//! - a power cut at any moment leaves a directory in which the next call makes, or finishes, a set of three that belong together.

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

use super::certified::certified;
use super::{CertificateFiles, IdentityError, contents, pem, signature};

const CA: &str = "ca.pem";
/// Directories of older versions have none.
const CA_KEY: &str = "ca.key";
const CERTIFICATE: &str = "server.pem";
const KEY: &str = "server.key";
/// All in one file, from before the first gets its name until all have theirs.
const UNFINISHED: &str = "tls.unfinished";

/// Tells the operator how to recover if a generated file has changed.
pub const GENERATED_ADVICE: &str = "the server made that file: put a copy of it back, or move ca.pem, server.pem and server.key away, \
    then the next start makes new ones, and clients need the new ca.pem; a certificate of your own goes into tls.certificate and tls.key";

/// How long a certificate lasts, and how long before its end it is renewed, in seconds.
const LIFE: u64 = 365 * 24 * 3600;
const RENEWAL: u64 = LIFE / 3;
/// The year 2020. Certificates begin long ago, so that a clock which was ahead for a while does no harm.
pub(super) const VALID_FROM: u64 = 1_577_836_800;

/// Names that every generated certificate has.
const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Where the generated files are.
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
            made_by: Some(self.ca.clone()),
        }
    }

    /// The set that these are of, if the server made it.
    pub(super) fn behind(files: &CertificateFiles) -> Option<Self> {
        let ca = files.made_by.clone()?;
        Some(Self {
            ca_key: ca.with_file_name(CA_KEY),
            ca,
            certificate: files.certificate.clone(),
            key: files.key.clone(),
        })
    }

    fn of(directory: &Path) -> Self {
        Self {
            ca: directory.join(CA),
            ca_key: directory.join(CA_KEY),
            certificate: directory.join(CERTIFICATE),
            key: directory.join(KEY),
        }
    }

    /// Reads all three files, and looks whether they are as they were made. The certificates have signatures; the key has none, but
    /// one that has changed is no longer that of the certificate.
    pub(super) fn read(&self, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, IdentityError> {
        let damaged = |path: &Path, reason: String| IdentityError::Damaged { path: path.to_owned(), reason };
        let read = |path: &Path| pem::certificates(path).map_err(|error| damaged(path, error.to_string()));
        let (ca, certificate) = (read(&self.ca)?, read(&self.certificate)?);
        for (path, signed, by) in
            [(&self.ca, &ca, "by itself"), (&self.certificate, &certificate, "by ca.pem")]
        {
            signature::verify(&signed[0], &ca[0]).map_err(|error| {
                damaged(path, format!("{}: is not as it was signed {by} ({error})", path.display()))
            })?;
        }
        certified(certificate, &self.certificate, &self.key, provider)
            .map_err(|error| damaged(&self.key, error.to_string()))
    }

    fn verify(&self) -> Result<(), IdentityError> {
        self.read(&super::provider()).map(drop)
    }

    /// The first file that is there, and the first that is not.
    fn missing(&self) -> (Option<&'static str>, Option<&'static str>) {
        let all = [(CA, &self.ca), (CERTIFICATE, &self.certificate), (KEY, &self.key)];
        let first = |there: bool| all.iter().find(|(_, path)| path.exists() == there).map(|(name, _)| *name);
        (first(true), first(false))
    }

    /// The name, path, text and mode of each file.
    fn each<'a>(&'a self, made: &'a CertificateSet) -> [(&'static str, &'a Path, &'a str, u32); 4] {
        [
            // First: the others say that the set is there.
            (CA_KEY, &self.ca_key, &made.ca_key, 0o600),
            (KEY, &self.key, &made.key, 0o600),
            (CA, &self.ca, &made.ca, 0o644),
            (CERTIFICATE, &self.certificate, &made.certificate, 0o644),
        ]
    }
}

/// Makes a CA and a server certificate in `directory`, unless all three files are there already; then they must be as they were made.
///
/// The certificate is valid for localhost, 127.0.0.1, ::1 and `names` (host names or addresses).
///
/// # Errors
/// When the directory cannot be written, when a name is neither a host name nor an address, and when some of the three
/// files are there and others are not, or one is damaged.
pub fn generate_if_absent(directory: &Path, names: &[String]) -> Result<GeneratedFiles, IdentityError> {
    let files = GeneratedFiles::of(directory);
    complete(directory, names, &files)?;
    files.verify()?;
    Ok(files)
}

/// Looks whether the set in `directory` is as it was made, and changes nothing. One that a stop left unfinished, or that was never
/// begun, is for the next start.
///
/// # Errors
/// The same as a start would have.
pub fn verify_generated(directory: &Path) -> Result<(), IdentityError> {
    let files = GeneratedFiles::of(directory);
    match (files.missing(), directory.join(UNFINISHED).exists()) {
        ((_, None), false) => files.verify(),
        ((Some(present), Some(absent)), false) => Err(incomplete(directory, present, absent)),
        ((None, _), _) | (_, true) => Ok(()),
    }
}

/// Makes what is not there.
fn complete(directory: &Path, names: &[String], files: &GeneratedFiles) -> Result<(), IdentityError> {
    match (files.missing(), directory.join(UNFINISHED).exists()) {
        ((_, None), false) => return Ok(()),
        ((Some(_), _), true) => return finish(directory, files),
        ((Some(present), Some(absent)), false) => return Err(incomplete(directory, present, absent)),
        // Whatever was begun, nothing of it got its name.
        ((None, _), _) => {}
    }
    let made = make(names)?;
    begin(directory, &made)?;
    finish(directory, files)
}

/// Puts a set into a directory that has none: that of a node, which another one made.
///
/// # Errors
/// When the directory cannot be written, or has such files already.
pub fn adopt(directory: &Path, made: &CertificateSet) -> Result<(), IdentityError> {
    let files = GeneratedFiles::of(directory);
    if let (Some(present), _) = files.missing() {
        return Err(incomplete(directory, present, UNFINISHED));
    }
    begin(directory, made)?;
    finish(directory, &files)?;
    files.verify()
}

/// Makes a certificate for another server, of the same authority as that in `directory`.
///
/// # Errors
/// When the authority's key is not there, or a name is neither a host name nor an address.
pub fn issue(directory: &Path, names: &[String]) -> Result<CertificateSet, IdentityError> {
    issue_for(&GeneratedFiles::of(directory), names, &KeyPair::generate()?, UnixTime::now())
}

/// Replaces the certificate if it ends soon or lacks one of `names`, and says whether it did. The key stays, so a single rename does it.
///
/// # Errors
/// When the authority's key is not there, or the directory cannot be written. The old certificate stays.
pub fn renew(directory: &Path, names: &[String], now: UnixTime) -> Result<bool, IdentityError> {
    let files = GeneratedFiles::of(directory);
    let old = files.read(&super::provider())?;
    let known = contents::server_names(&old.cert[0]);
    let usual =
        |name: &String| name.parse().map_or_else(|_| name.clone(), |address: IpAddr| address.to_string());
    let new: Vec<_> = names.iter().map(usual).filter(|name| !known.contains(name)).collect();
    if new.is_empty() && contents::ends_at(&old.cert[0]).is_some_and(|end| end > now.as_secs() + RENEWAL) {
        return Ok(false);
    }
    let made = issue_for(&files, &[known, new].concat(), &KeyPair::from_pem(&text(&files.key)?)?, now)?;
    let staged = stage(directory, CERTIFICATE, &made.certificate, 0o644).map_err(failed(directory))?;
    // With another ca.key, the next start would refuse it.
    GeneratedFiles { certificate: staged.clone(), ..files.clone() }
        .verify()
        .map_err(|_| IdentityError::KeyMismatch { certificate: files.ca, key: files.ca_key })?;
    fs::rename(staged, &files.certificate).and_then(|()| sync(directory)).map_err(failed(directory))?;
    Ok(true)
}

fn issue_for(
    files: &GeneratedFiles,
    names: &[String],
    key: &KeyPair,
    now: UnixTime,
) -> Result<CertificateSet, IdentityError> {
    let (ca, ca_key) = (text(&files.ca)?, text(&files.ca_key)?);
    let certificate = sign(names, key, &Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&ca_key)?)?, now)?;
    Ok(CertificateSet { ca, ca_key, certificate, key: key.serialize_pem() })
}

fn text(path: &Path) -> Result<String, IdentityError> {
    fs::read_to_string(path).map_err(failed(path))
}

fn begin(directory: &Path, made: &CertificateSet) -> Result<(), IdentityError> {
    // These files belong to a set whose other files never got their names.
    let old = directory.join(CA_KEY);
    if old.exists() {
        fs::remove_file(&old).map_err(failed(&old))?;
    }
    let begin = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        fs::rename(stage(directory, UNFINISHED, &made.together(), 0o600)?, directory.join(UNFINISHED))?;
        sync(directory)
    };
    begin().map_err(failed(directory))
}

/// Gives the files of an unfinished set their names, those that have none. Names come to the disk one by one, in any order;
/// until all are there, the set is kept as a whole. A file that is not of the set came from somebody else: it stays, and if
/// others are missing, nobody can tell what was meant.
fn finish(directory: &Path, files: &GeneratedFiles) -> Result<(), IdentityError> {
    let unfinished = directory.join(UNFINISHED);
    let (present, absent) = files.missing();
    if let Some(absent) = absent.or_else(|| (!files.ca_key.exists()).then_some(CA_KEY)) {
        let all = fs::read_to_string(&unfinished).map_err(failed(&unfinished))?;
        let foreign = incomplete(directory, present.unwrap_or(UNFINISHED), absent);
        let Some(made) = CertificateSet::apart(&all) else { return Err(foreign) };
        for (_, path, text, _) in files.each(&made) {
            if path.exists() && fs::read_to_string(path).map_err(failed(path))? != text {
                return Err(foreign);
            }
        }
        for (name, path, text, mode) in files.each(&made) {
            if !path.exists() {
                let named = stage(directory, name, text, mode).and_then(|staged| fs::rename(staged, path));
                named.map_err(failed(path))?;
            }
        }
    }
    sync(directory).map_err(failed(directory))?;
    fs::remove_file(&unfinished).map_err(failed(&unfinished))?;
    sync(directory).map_err(failed(directory))
}

fn incomplete(directory: &Path, present: &'static str, absent: &'static str) -> IdentityError {
    IdentityError::Incomplete { directory: directory.to_owned(), present, absent }
}

fn failed(path: &Path) -> impl Fn(io::Error) -> IdentityError {
    |source| IdentityError::Io { path: path.to_owned(), source }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// A server's certificate and what it takes to make others, as PEM.
#[derive(Clone)]
pub struct CertificateSet {
    pub ca: String,
    pub ca_key: String,
    /// The server's certificate.
    pub certificate: String,
    pub key: String,
}

impl CertificateSet {
    fn together(&self) -> String {
        [self.key.as_str(), &self.ca, &self.certificate, &self.ca_key].concat()
    }

    /// The opposite of `together`; none if it is something else.
    fn apart(all: &str) -> Option<Self> {
        let mut parts = all.match_indices("-----BEGIN ").map(|(at, _)| at).collect::<Vec<_>>();
        parts.push(all.len());
        let mut parts = parts.windows(2).map(|pair| all[pair[0]..pair[1]].to_owned());
        let (key, ca) = (parts.next()?, parts.next()?);
        let made = Self { key, ca, certificate: parts.next()?, ca_key: parts.next()? };
        parts.next().is_none().then_some(made)
    }
}

fn make(names: &[String]) -> Result<CertificateSet, rcgen::Error> {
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

/// A certificate for a server, as PEM.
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
    // Nodes of a cluster show it to each other on both ends.
    server.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    server.use_authority_key_identifier_extension = true;
    let date = |seconds| time::OffsetDateTime::UNIX_EPOCH + Duration::from_secs(seconds);
    (server.not_before, server.not_after) = (date(VALID_FROM), date(now.as_secs().max(VALID_FROM) + LIFE));
    // By default it follows from the key, which a renewal keeps. Browsers refuse a number that they saw before.
    server.serial_number = Some(rand::random::<u64>().into());
    Ok(server.signed_by(key, ca)?.pem())
}

fn stage(directory: &Path, name: &str, text: &str, mode: u32) -> io::Result<PathBuf> {
    let path = directory.join(format!(".{name}.new"));
    // A leftover of a crash may have wider permissions than we ask for.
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
