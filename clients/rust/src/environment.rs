//! [`Profile::find`]: builds a profile from a file and the `BBQ_*` variables, by the rules of all clients.
//!
//! Invariants:
//! - The credentials in `./bbq-data/client.toml` are never sent to a server that `BBQ_URL` names.
//! - An error names the variable that caused it, and never contains a token.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::connection::target::Target;
use crate::profile::expand_home;
use crate::{Error, Pem, Profile, Transport};

/// The default profile of [`Profile::find`], relative to the current directory. `bbq serve` writes it.
pub const PROFILE_PATH: &str = "bbq-data/client.toml";

/// The environment variable that holds the path of a profile file.
pub const PROFILE_VARIABLE: &str = "BBQ_PROFILE";

const URL: &str = "BBQ_URL";
const CA_FILE: &str = "BBQ_CA_FILE";
const TOKEN: &str = "BBQ_TOKEN";
const TOKEN_FILE: &str = "BBQ_TOKEN_FILE";
const TRANSPORT: &str = "BBQ_TRANSPORT";
const DISCOVERY: &str = "BBQ_DISCOVERY";
const ALLOW_PLAINTEXT: &str = "BBQ_ALLOW_PLAINTEXT";

/// The base profile of [`Profile::find`], before variables replace single fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProfileSource {
    /// The file that the caller has named.
    Argument(PathBuf),
    /// The file that `BBQ_PROFILE` names.
    Variable(PathBuf),
    /// No file, because `BBQ_URL` is set.
    Url,
    /// The file at [`PROFILE_PATH`].
    Default,
}

impl ProfileSource {
    /// The source that [`Profile::find`] uses for `path`.
    #[must_use]
    pub fn of(path: Option<&Path>) -> Self {
        Environment::of_process().source(path)
    }

    /// The profile's file, if there is one.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::Argument(path) | Self::Variable(path) => Some(path),
            Self::Url => None,
            Self::Default => Some(Path::new(PROFILE_PATH)),
        }
    }
}

impl Profile {
    /// Finds the profile of this process.
    ///
    /// It starts from the file at `path` if given, else from the file that `BBQ_PROFILE` names, else from
    /// nothing if `BBQ_URL` is set, else from `./bbq-data/client.toml`. Then these variables replace fields:
    ///
    /// | variable | field | also if `path` is given |
    /// |---|---|---|
    /// | `BBQ_URL` | `url`; for a cluster, several URLs with commas | no |
    /// | `BBQ_CA_FILE` | `ca`; ignored unless a URL is `https://` | no |
    /// | `BBQ_TOKEN` | `token` | no |
    /// | `BBQ_TOKEN_FILE` | `token_file` | yes |
    /// | `BBQ_TRANSPORT` | `transport`: `auto`, `http2` or `http3` | no |
    /// | `BBQ_DISCOVERY` | `discovery`: `true` or `false` | no |
    /// | `BBQ_ALLOW_PLAINTEXT` | `allow_plaintext`: `true` or `false` | no |
    ///
    /// Values are trimmed, and an empty one counts as unset. [`Profile::load`] ignores all variables.
    ///
    /// # Errors
    /// [`Error::Profile`] if there is no profile, if it or a variable is invalid, or if both `BBQ_TOKEN` and
    /// `BBQ_TOKEN_FILE` are set.
    pub fn find(path: Option<&Path>) -> Result<Self, Error> {
        Environment::of_process().profile(path)
    }
}

/// Looks up a variable.
struct Environment<'a>(&'a dyn Fn(&str) -> Option<OsString>);

impl Environment<'_> {
    fn of_process() -> Self {
        Self(&|name| std::env::var_os(name))
    }

    fn get(&self, name: &str) -> Option<OsString> {
        // A path need not be UTF-8.
        let value = (self.0)(name)?.into_string().map_or_else(|bytes| bytes, |text| text.trim().into());
        (!value.is_empty()).then_some(value)
    }

    fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(|value| value.to_string_lossy().into_owned())
    }

    fn flag(&self, name: &str) -> Result<Option<bool>, Error> {
        let Some(value) = self.text(name) else { return Ok(None) };
        let invalid = |_| Error::Profile(format!("{name} is {value:?}; it must be true or false"));
        value.parse::<bool>().map(Some).map_err(invalid)
    }

    fn source(&self, path: Option<&Path>) -> ProfileSource {
        match (path, self.get(PROFILE_VARIABLE), self.get(URL)) {
            (Some(path), _, _) => ProfileSource::Argument(path.to_owned()),
            (None, Some(path), _) => ProfileSource::Variable(expand_home(path)),
            (None, None, Some(_)) => ProfileSource::Url,
            (None, None, None) => ProfileSource::Default,
        }
    }

    fn profile(&self, path: Option<&Path>) -> Result<Profile, Error> {
        if self.get(TOKEN).is_some() && self.get(TOKEN_FILE).is_some() {
            return Err(Error::Profile(format!("both {TOKEN} and {TOKEN_FILE} are set; unset one")));
        }
        let mut profile = match self.source(path) {
            ProfileSource::Argument(path) => Profile::load(path)?,
            ProfileSource::Variable(path) => Profile::load(path).map_err(blame(PROFILE_VARIABLE))?,
            ProfileSource::Url => Profile::new(""),
            ProfileSource::Default if Path::new(PROFILE_PATH).exists() => Profile::load(PROFILE_PATH)?,
            ProfileSource::Default => {
                return Err(Error::Profile(format!(
                    "there is no profile at ./{PROFILE_PATH}; start a server here with `bbq serve`, set \
                     {URL} and {TOKEN}, or specify a profile with --profile or {PROFILE_VARIABLE}"
                )));
            }
        };
        if path.is_none() {
            self.replace_fields(&mut profile)?;
        }
        if let Some(file) = self.get(TOKEN_FILE) {
            if looks_like_token(&file.to_string_lossy()) && !Path::new(&file).exists() {
                return Err(Error::Profile(format!(
                    "{TOKEN_FILE} names no file, and seems to hold a token; use {TOKEN} for that"
                )));
            }
            (profile.token, profile.token_file) = (None, Some(expand_home(file)));
        }
        Ok(profile)
    }

    /// Checks each value now, because a later error could not name the variable.
    fn replace_fields(&self, profile: &mut Profile) -> Result<(), Error> {
        let allow_plaintext = self.flag(ALLOW_PLAINTEXT)?.unwrap_or(profile.allow_plaintext);
        profile.allow_plaintext = allow_plaintext;
        let check = |url: &str, ca: &Option<Pem>| {
            Target::all(&Profile { ca: ca.clone(), allow_plaintext, ..Profile::new(url) }).map(drop)
        };
        let uses_tls = Target::any_uses_tls(self.text(URL).as_ref().unwrap_or(&profile.url));
        let ca_file = if uses_tls { self.get(CA_FILE) } else { None };
        if let Some(file) = ca_file {
            if file.to_string_lossy().contains("-----BEGIN") {
                return Err(Error::Profile(format!(
                    "{CA_FILE} holds PEM text; set it to the path of a file"
                )));
            }
            profile.ca = Some(Pem::File(expand_home(file)));
            check("https://localhost", &profile.ca).map_err(blame(CA_FILE))?;
        }
        if let Some(url) = self.text(URL) {
            check(&url, &profile.ca).map_err(blame(URL))?;
            profile.url = url;
        }
        if let Some(token) = self.text(TOKEN) {
            if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(Error::Profile(format!(
                    "{TOKEN} must hold only the token: printable ASCII without spaces or line breaks"
                )));
            }
            (profile.token, profile.token_file) = (Some(token), None);
        }
        profile.transport = match self.text(TRANSPORT).as_deref() {
            None => profile.transport,
            Some("auto") => Transport::Auto,
            Some("http2") => Transport::Http2,
            Some("http3") => Transport::Http3,
            Some(other) => {
                return Err(Error::Profile(format!(
                    "{TRANSPORT} is {other:?}; it must be auto, http2 or http3"
                )));
            }
        };
        profile.discovery = self.flag(DISCOVERY)?.unwrap_or(profile.discovery);
        Ok(())
    }
}

/// Whether `text` starts like a token from `bbq token create`, or like a JWT.
fn looks_like_token(text: &str) -> bool {
    (text.starts_with("bbq_") || text.starts_with("eyJ")) && !text.contains('/')
}

fn blame(variable: &'static str) -> impl Fn(Error) -> Error {
    move |error| Error::Profile(format!("{variable}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(path: Option<&Path>, variables: &[(&str, &str)]) -> Result<Profile, Error> {
        let lookup = |name: &str| {
            variables.iter().find(|(variable, _)| *variable == name).map(|(_, value)| OsString::from(value))
        };
        Environment(&lookup).profile(path)
    }

    #[test]
    fn variables_replace_the_fields_of_a_profile_unless_the_caller_names_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.toml");
        let saved = Profile { token: Some("saved".into()), ..Profile::new("http://127.0.0.1:1") };
        saved.save(&path).unwrap();
        let profile = (PROFILE_VARIABLE, path.to_str().unwrap());
        let variables = [profile, (URL, " http://127.0.0.1:2\n"), (TOKEN, "set\n"), (TOKEN_FILE, " ")];
        let replaced = Profile { token: Some("set".into()), ..Profile::new("http://127.0.0.1:2") };
        assert_eq!(find(None, &variables).unwrap(), replaced);
        assert_eq!(find(Some(&path), &variables).unwrap(), saved);
        let from_file = Profile { token: None, token_file: Some("token".into()), ..saved };
        assert_eq!(find(Some(&path), &[(TOKEN_FILE, "token")]).unwrap(), from_file);
    }

    #[test]
    fn variables_choose_the_transport_and_ask_for_discovery() {
        let url = (URL, "http://127.0.0.1:1");
        let default = find(None, &[url]).unwrap();
        assert_eq!((default.transport, default.discovery), (Transport::Auto, false));
        let chosen = find(None, &[url, (TRANSPORT, "http2"), (DISCOVERY, "true")]).unwrap();
        assert_eq!((chosen.transport, chosen.discovery), (Transport::Http2, true));
    }

    #[test]
    fn the_variable_or_else_the_profile_allows_plaintext() {
        let url = (URL, "http://bbq:6788");
        let allowed = Profile { allow_plaintext: true, ..Profile::new(url.1) };
        assert_eq!(find(None, &[url, (ALLOW_PLAINTEXT, "true")]).unwrap(), allowed);

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("client.toml");
        allowed.save(&path).unwrap();
        let profile = (PROFILE_VARIABLE, path.to_str().unwrap());
        assert_eq!(find(None, &[profile, url]).unwrap(), allowed);
        let error = find(None, &[profile, url, (ALLOW_PLAINTEXT, "false")]).unwrap_err().to_string();
        assert!(error.contains("unencrypted"), "{error}");
    }

    #[test]
    fn the_ca_file_is_read_only_for_https() {
        let missing = (CA_FILE, "/no/such/ca.pem");
        assert_eq!(find(None, &[missing, (URL, "http://127.0.0.1:1")]).unwrap().ca, None);
        let error = find(None, &[missing, (URL, "http://127.0.0.1:1,https://a")]).unwrap_err().to_string();
        assert!(error.contains(CA_FILE), "{error}");
    }

    #[test]
    fn only_the_scheme_decides_on_tls_whatever_its_case() {
        let missing = (CA_FILE, "/no/such/ca.pem");
        for url in ["HTTP://127.0.0.1:1", "unix:/run/https://bbq", "UNIX:/run/bbq@1"] {
            assert_eq!(find(None, &[missing, (URL, url)]).unwrap().ca, None, "{url}");
        }
        let error = find(None, &[missing, (URL, "http://127.0.0.1:1, HTTPS://a")]).unwrap_err().to_string();
        assert!(error.contains(CA_FILE), "{error}");
    }

    #[test]
    fn an_error_names_its_variable_and_no_token() {
        let url = (URL, "http://127.0.0.1:1");
        for (name, value) in [
            (URL, "localhost:6789"),
            (URL, "http://127.0.0.1:1,http://example.com"),
            (PROFILE_VARIABLE, "/no/such/client.toml"),
            (TOKEN, "hush\nhush"),
            (TOKEN_FILE, "token"),
            (TRANSPORT, "h2"),
            (DISCOVERY, "yes"),
            (ALLOW_PLAINTEXT, "yes"),
        ] {
            let error = find(None, &[(name, value), url, (TOKEN, "hush")]).unwrap_err().to_string();
            assert!(error.contains(name) && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn a_secret_in_the_wrong_variable_is_refused_and_not_shown() {
        for variable in [
            (TOKEN_FILE, "bbq_hush"),
            (TOKEN_FILE, "eyJhush.hush.hush"),
            (URL, "https://user:hush@localhost"),
            (URL, "user:hush,hush@localhost"),
        ] {
            let error = find(None, &[variable, (URL, "http://127.0.0.1:1")]).unwrap_err().to_string();
            assert!(error.contains("use BBQ_TOKEN") && !error.contains("hush"), "{error}");
        }
    }

    #[test]
    fn missing_profile_says_how_to_get_one() {
        let directory = tempfile::tempdir().unwrap();
        let error = find(Some(&directory.path().join("none.toml")), &[]).unwrap_err().to_string();
        assert!(error.contains("none.toml") && error.contains("bbq serve"), "{error}");
    }
}
