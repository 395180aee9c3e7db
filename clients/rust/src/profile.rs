//! [`Profile`]: a server's address and the client's credentials, as stored in `client.toml`.
//!
//! A profile holds secrets, so it is saved with mode 0600 and its `Debug` output omits them.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use crate::{Error, text_file};

/// How to reach a server. The fields are the keys of `client.toml`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// `https://host:port` for TLS, `http://127.0.0.1:port` for plaintext HTTP/2 on loopback, or `unix:/path`
    /// for HTTP/2 on a Unix socket. The default port is 6789. For a cluster, separate the nodes' URLs with
    /// commas. `http://` with any other host requires [`allow_plaintext`](Self::allow_plaintext).
    pub url: String,
    /// The CA certificate that signed the server's certificate. Without it, the system's root
    /// certificates apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<Pem>,
    /// The access token, which is sent with each call as `authorization: Bearer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// A file that contains the token, instead of `token`. The client picks up a change within a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The client's certificate chain, for mutual TLS. Requires `client_key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<Pem>,
    /// The key of `client_certificate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_key: Option<Pem>,
    /// The HTTP version to use; [`Transport::Auto`] by default.
    #[serde(default)]
    pub transport: Transport,
    /// Whether the client may also dial the cluster's nodes at the addresses that the server reports; false by
    /// default. Leave it off behind a proxy, which those addresses would bypass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discovery: bool,
    /// Whether `url` may be `http://` with a host other than loopback; false by default. The token and the
    /// messages then leave the process unencrypted, so set it only if a sidecar of a service mesh encrypts
    /// the traffic. `https://` URLs and discovered nodes always use TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_plaintext: bool,
}

/// The HTTP version to use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// HTTP/3, or HTTP/2 after a failure or 1 s without a handshake. A client keeps the one that worked last.
    #[default]
    Auto,
    /// Only HTTP/3.
    Http3,
    /// Only HTTP/2.
    Http2,
}

/// PEM data: certificates or a key. In TOML, a string that contains `-----BEGIN` is inline, and any other is
/// a path.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Pem {
    /// A path. In a profile file, a relative path is resolved against that file's directory.
    File(PathBuf),
    /// The PEM text itself.
    Inline(String),
}

impl Profile {
    /// A profile with a URL and nothing else.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            ca: None,
            token: None,
            token_file: None,
            client_certificate: None,
            client_key: None,
            transport: Transport::default(),
            discovery: false,
            allow_plaintext: false,
        }
    }

    /// Reads a profile from a TOML file.
    ///
    /// # Errors
    /// [`Error::Profile`] if the file cannot be read, is not TOML, lacks `url` or has an unknown key.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        let text = text_file::read(path).map_err(|error| {
            Error::Profile(format!(
                "cannot read the profile {}: {error}; `bbq serve` writes one into its data directory",
                path.display()
            ))
        })?;
        let mut profile: Self = toml::from_str(&text).map_err(|error| {
            let text_before_error = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = text_before_error.matches('\n').count() + 1;
            Error::Profile(format!("{}, line {line}: {}", path.display(), error.message()))
        })?;
        let base = path.parent().unwrap_or(Path::new(""));
        for file in profile.file_paths_mut() {
            *file = base.join(expand_home(&*file));
        }
        Ok(profile)
    }

    fn file_paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let pems = [&mut self.ca, &mut self.client_certificate, &mut self.client_key].into_iter().flatten();
        let files = pems.filter_map(|pem| match pem {
            Pem::File(file) => Some(file),
            Pem::Inline(_) => None,
        });
        files.chain(&mut self.token_file)
    }

    /// Writes the profile as TOML with mode 0600, replacing an existing file atomically. Paths inside the
    /// file's directory are written as relative paths.
    ///
    /// # Errors
    /// [`Error::Profile`] if the file cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        let mut profile = self.clone();
        let base = path.parent().unwrap_or(Path::new(""));
        for file in profile.file_paths_mut() {
            // An empty base leaves the path as it is.
            if let Ok(relative) = file.strip_prefix(base) {
                *file = relative.to_owned();
            }
        }
        let text = toml::to_string_pretty(&profile).map_err(|error| Error::Profile(error.to_string()))?;
        write_private(path, &text)
            .map_err(|error| Error::Profile(format!("cannot write the profile {}: {error}", path.display())))
    }
}

/// Replaces a leading `~`, which no shell has expanded in a profile or in a file of variables.
pub(crate) fn expand_home(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => home.join(rest),
        _ => path.to_owned(),
    }
}

fn write_private(path: &Path, text: &str) -> io::Result<()> {
    use std::io::Write;

    let temporary_path = path.with_extension("toml.new");
    match fs::remove_file(&temporary_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(&temporary_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary_path, path)
}

impl Pem {
    /// The PEM text, read from the file if necessary. `field_name` is the profile field to mention in an
    /// error, such as `ca`.
    ///
    /// # Errors
    /// [`Error::Profile`] if the file cannot be read.
    pub fn text(&self, field_name: &str) -> Result<String, Error> {
        match self {
            Self::Inline(text) => Ok(text.clone()),
            Self::File(path) => text_file::read_pem(path).map_err(|error| {
                Error::Profile(format!(
                    "cannot read the profile's `{field_name}` from {}: {error}",
                    path.display()
                ))
            }),
        }
    }
}

impl From<String> for Pem {
    fn from(text: String) -> Self {
        if text.contains("-----BEGIN") { Self::Inline(text) } else { Self::File(PathBuf::from(text)) }
    }
}

impl From<Pem> for String {
    fn from(pem: Pem) -> Self {
        match pem {
            Pem::File(path) => path.to_string_lossy().into_owned(),
            Pem::Inline(text) => text,
        }
    }
}

impl From<PathBuf> for Pem {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}

/// Omits the token and the private key.
impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Profile")
            .field("url", &self.url)
            .field("ca", &self.ca)
            .field("token", &self.token.as_ref().map(|_| "..."))
            .field("token_file", &self.token_file)
            .field("client_certificate", &self.client_certificate)
            .field("client_key", &self.client_key.as_ref().map(|_| "..."))
            .field("transport", &self.transport)
            .field("discovery", &self.discovery)
            .field("allow_plaintext", &self.allow_plaintext)
            .finish()
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(path).finish(),
            Self::Inline(_) => f.write_str("Inline(...)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `text` as a profile in a temporary directory.
    fn write_profile(text: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.toml");
        fs::write(&path, text).unwrap();
        (directory, path)
    }

    #[test]
    fn relative_paths_are_relative_to_the_file() {
        let (directory, path) =
            write_profile("url = \"https://127.0.0.1:6789\"\nca = \"tls/ca.pem\"\ntoken = \"t\"\n");
        let profile = Profile::load(&path).unwrap();
        assert_eq!(profile.ca, Some(Pem::File(directory.path().join("tls/ca.pem"))));
        assert_eq!(profile.token.as_deref(), Some("t"));
        assert_eq!(profile.transport, Transport::Auto);
        assert!(!profile.discovery);
    }

    #[test]
    fn certificates_may_be_inline() {
        let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let (_directory, path) = write_profile(&format!("url = \"https://h\"\nca = \"\"\"\n{pem}\"\"\"\n"));
        assert_eq!(Profile::load(&path).unwrap().ca, Some(Pem::Inline(pem.into())));
    }

    #[test]
    fn unknown_keys_are_errors_that_name_file_and_line() {
        let (_directory, path) = write_profile("url = \"https://h\"\ntokken = \"t\"\n");
        let error = Profile::load(&path).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{}, line 2: ", path.display())), "{error}");
        assert!(error.contains("tokken"), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn saved_profile_loads_the_same_and_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.toml");
        let profile = Profile {
            ca: Some(Pem::File(directory.path().join("ca.pem"))),
            token: Some("secret".into()),
            transport: Transport::Http2,
            discovery: true,
            ..Profile::new("https://127.0.0.1:6789")
        };
        profile.save(&path).unwrap();
        // Saving again replaces the file.
        profile.save(&path).unwrap();
        assert_eq!(Profile::load(&path).unwrap(), profile);
        assert!(
            fs::read_to_string(&path).unwrap().contains("ca = \"ca.pem\""),
            "paths inside the directory stay relative"
        );
        #[cfg(unix)]
        {
            let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(&path).unwrap().permissions());
            assert_eq!(mode & 0o777, 0o600);
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "no temporary file is left");
    }

    #[test]
    fn allow_plaintext_is_saved_only_if_it_is_true() {
        let (_directory, path) = write_profile("");
        for allow_plaintext in [false, true] {
            let profile = Profile { allow_plaintext, ..Profile::new("http://bbq:6788") };
            profile.save(&path).unwrap();
            assert_eq!(Profile::load(&path).unwrap(), profile);
            assert_eq!(fs::read_to_string(&path).unwrap().contains("allow_plaintext"), allow_plaintext);
        }
    }

    #[test]
    fn allow_plaintext_admits_any_host_over_http2_and_keeps_tls_for_https() {
        use crate::connection::target::{Address, Target};

        for url in ["http://bbq:6788", "http://192.0.2.1:80", "http://[2001:db8::1]:6788"] {
            let target = Target::new(&Profile { allow_plaintext: true, ..Profile::new(url) }).unwrap();
            assert_eq!(target.address.origin(), url);
            assert_eq!(target.transport, Transport::Http2);
        }
        let self_signed = rcgen::generate_simple_self_signed(["bbq".to_owned()]).unwrap();
        let ca = Some(Pem::Inline(self_signed.cert.pem()));
        let secure = Profile { ca, allow_plaintext: true, ..Profile::new("https://bbq") };
        assert!(matches!(Target::new(&secure).unwrap().address, Address::Tls { .. }));
    }

    #[test]
    fn secrets_are_not_shown() {
        let profile = Profile {
            token: Some("hush".into()),
            client_key: Some(Pem::Inline("-----BEGIN hush".into())),
            ..Profile::new("https://h")
        };
        assert!(!format!("{profile:?}").contains("hush"));
    }

    #[test]
    fn unusable_profiles_are_refused() {
        let error_for =
            |profile: Profile| crate::connection::target::Target::new(&profile).err().unwrap().to_string();
        assert!(error_for(Profile::new("127.0.0.1:6789")).contains("must be https://"));
        assert!(error_for(Profile::new("ftp://h")).contains("must be https://"));
        let plaintext = error_for(Profile::new("http://example.com"));
        for part in ["unencrypted", "`allow_plaintext`", "BBQ_ALLOW_PLAINTEXT=true"] {
            assert!(plaintext.contains(part), "{plaintext}");
        }
        let http3 = Profile { transport: Transport::Http3, ..Profile::new("http://127.0.0.1:1") };
        assert!(error_for(http3).contains("does not support HTTP/3"));
        let empty = Profile { ca: Some(Pem::Inline("-----BEGIN".into())), ..Profile::new("https://h") };
        assert!(error_for(empty).contains("`ca`"));
    }
}
