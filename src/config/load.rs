//! Loads the configuration. The precedence, highest first, is: flags, `BBQ_*` variables, the file, defaults.
//!
//! `BBQ_LOG__LEVEL` sets `log.level`. An unknown key is an error that names its source and suggests a
//! correction. An unknown variable is an error only if it resembles a setting, because other programs use the
//! prefix too: Kubernetes sets `BBQ_PORT` for a service named `bbq`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use bbq_auth::jwt::JwtSettings;
use bbq_os::files::{self, Content, Origin, UntrustedFile};
use bbq_os::text_file;
use bbq_os::toml_file::{self, Toml};
use bbq_telemetry::audit;
use figment::providers::{Format as _, Serialized};
use figment::util::nest;
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};

use super::memory::AvailableMemory;
use super::sections::{AuthSettings, ClusterSection, Config, InvalidSetting, Tls};
use super::spelling::{self, Resolver};

/// The default configuration file. It is optional.
const DEFAULT_FILE: &str = "bbq.toml";

/// One key given on the command line or in the environment.
#[derive(Clone, Debug, PartialEq)]
pub struct Override {
    /// The key, written as `section.key`.
    key: String,
    value: Value,
    /// The flag or variable, for errors.
    origin: String,
}

/// An error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    /// Another user could have written the file.
    #[error(transparent)]
    Untrusted(#[from] UntrustedFile),
    #[error("{origin}: {reason}")]
    Source {
        /// The file, variable or flag.
        origin: String,
        /// The problem, and how to fix it.
        reason: String,
    },
    #[error("{origin}: {} {}", invalid.key, invalid.reason)]
    Value {
        /// The file, variable or flag that set the value.
        origin: String,
        invalid: InvalidSetting,
    },
    #[error("--set {0:?}: expected KEY=VALUE, such as memory=512MiB")]
    Pair(String),
}

impl Override {
    /// The override from a dedicated flag, as opposed to `--set`. `value` is always a string, even if it
    /// looks like a number.
    #[must_use]
    pub fn flag(flag: &str, key: &str, value: &str) -> Self {
        Self { key: key.to_owned(), value: Value::from(value), origin: flag.to_owned() }
    }

    /// Parses `--set KEY=VALUE`. As in the environment, the value can be a number, boolean, `[list]` or
    /// string.
    pub fn set(pair: &str) -> Result<Self, ConfigError> {
        let (key, value) = pair.split_once('=').ok_or_else(|| ConfigError::Pair(pair.to_owned()))?;
        if key.is_empty() || key.split('.').any(str::is_empty) {
            return Err(ConfigError::Pair(pair.to_owned()));
        }
        Ok(Self { key: key.to_owned(), value: parse_value(key, value), origin: format!("--set {key}") })
    }

    /// The override from an environment variable, if that variable sets a key.
    fn variable(keys: &ConfigKeys, (name, value): (String, String)) -> Result<Option<Self>, ConfigError> {
        match keys.key_for_variable(&name) {
            Ok(key) => Ok(key.map(|key| Self { value: parse_value(&key, &value), key, origin: name })),
            Err(suggestion) => {
                let reason = format!("there is no such setting; did you mean {suggestion}?");
                Err(ConfigError::Source { origin: name, reason })
            }
        }
    }
}

/// A setting that holds text keeps it, even if it looks like a number, as an audience may.
fn parse_value(key: &str, text: &str) -> Value {
    let Ok(value) = text.parse();
    let holds_text = || ConfigKeys::all().0.get(key).is_some_and(toml::Value::is_str);
    match value {
        Value::Num(..) | Value::Bool(..) if holds_text() => Value::from(text.trim()),
        _ => value,
    }
}

impl Provider for Override {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.origin.clone())
    }

    fn data(&self) -> figment::Result<Map<Profile, Dict>> {
        match nest(&self.key, self.value.clone()) {
            Value::Dict(_, dict) => Ok(Profile::Default.collect(dict)),
            other => Err(figment::Error::from(format!("{other:?} is not a section"))),
        }
    }
}

/// Loads and validates the configuration from `file` (default: `./bbq.toml`), the environment and
/// `overrides`. Later sources win. Blocks.
pub fn load(file: Option<&Path>, overrides: &[Override]) -> Result<Config, ConfigError> {
    let to_utf8 = |text: std::ffi::OsString| text.into_string().ok();
    let variables = std::env::vars_os().filter_map(|(name, value)| Some((to_utf8(name)?, to_utf8(value)?)));
    merge_sources(read_config_file(file)?, variables, overrides, spelling::resolve)
}

/// Validates the defaults with `overrides` applied. Reads no file and no environment variable.
pub fn from_overrides(overrides: &[Override]) -> Result<Config, ConfigError> {
    merge_sources(None, std::iter::empty(), overrides, spelling::resolve)
}

/// Where a server's configuration comes from, so that it can be loaded again.
#[derive(Clone, Debug)]
pub enum ConfigSources {
    /// The arguments of [`load`].
    All { file: Option<PathBuf>, overrides: Vec<Override> },
    /// The argument of [`from_overrides`].
    Overrides(Vec<Override>),
}

impl ConfigSources {
    /// The configuration file, which need not exist.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        match self {
            Self::All { file, .. } => Some(file.as_deref().unwrap_or(Path::new(DEFAULT_FILE))),
            Self::Overrides(_) => None,
        }
    }

    /// Loads and validates the configuration. Blocks.
    pub fn load(&self) -> Result<Config, ConfigError> {
        match self {
            Self::All { file, overrides } => load(file.as_deref(), overrides),
            Self::Overrides(overrides) => from_overrides(overrides),
        }
    }
}

fn read_config_file(file: Option<&Path>) -> Result<Option<(String, String)>, ConfigError> {
    let path = file.unwrap_or(Path::new(DEFAULT_FILE));
    files::verify(
        path,
        if file.is_some() { Origin::Explicit } else { Origin::DefaultPath },
        Content::Settings,
    )?;
    match text_file::read(path) {
        Ok(text) => Ok(Some((path.display().to_string(), text))),
        Err(error) if file.is_none() && error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ConfigError::Read { path: path.to_owned(), error }),
    }
}

/// One source of settings, and its name for error messages.
struct ConfigSource {
    name: String,
    data: Figment,
}

impl ConfigSource {
    fn new(name: String, provider: impl Provider, resolver: Resolver) -> Result<Self, ConfigError> {
        let written = Self { name, data: Figment::from(provider) };
        let mut table: Dict = written.data.extract().map_err(|error| describe_error(&written, &error))?;
        match spelling::normalize(&mut table, "", resolver) {
            Ok(()) => Ok(Self { name: written.name, data: Figment::from(Serialized::defaults(table)) }),
            Err(reason) => Err(ConfigError::Source { origin: written.name, reason }),
        }
    }
}

/// Merges the sources over the defaults. `file` is the file's name and text.
pub(super) fn merge_sources(
    file: Option<(String, String)>,
    variables: impl Iterator<Item = (String, String)>,
    overrides: &[Override],
    resolver: Resolver,
) -> Result<Config, ConfigError> {
    let mut sources = Vec::new();
    if let Some((name, text)) = file {
        sources.push(ConfigSource::new(name, Toml::string(&text), resolver)?);
    }
    let keys = ConfigKeys::all();
    let variables = variables.filter_map(|variable| Override::variable(&keys, variable).transpose());
    for key_override in variables.chain(overrides.iter().cloned().map(Ok)) {
        let key_override = key_override?;
        sources.push(ConfigSource::new(key_override.origin.clone(), key_override, resolver)?);
    }

    // Check each source separately first, so that an error can name it.
    let mut merged = Figment::from(Serialized::defaults(Config::default()));
    for source in &sources {
        let over_defaults = Figment::from(Serialized::defaults(Config::default())).merge(&source.data);
        over_defaults.extract::<Config>().map_err(|error| describe_error(source, &error))?;
        merged = merged.merge(&source.data);
    }
    let merged_source = ConfigSource { name: "configuration".to_owned(), data: merged };
    let mut config: Config =
        merged_source.data.extract().map_err(|error| describe_error(&merged_source, &error))?;
    config.fit(AvailableMemory::detect());
    config.check().map_err(|invalid| {
        let source_of_key = sources.iter().rev().find(|source| source.data.contains(invalid.key));
        ConfigError::Value { origin: source_of_key.unwrap_or(&merged_source).name.clone(), invalid }
    })?;
    Ok(config)
}

fn describe_error(source: &ConfigSource, error: &figment::Error) -> ConfigError {
    ConfigError::Source {
        origin: source.name.clone(),
        reason: toml_file::describe_error(&source.data, error),
    }
}

const PREFIX: &str = "BBQ_";
/// Variables that are not settings: they stand for CLI flags, or configure clients and their test helpers.
const OTHER_VARIABLES: [&str; 8] =
    ["config", "profile", "url", "ca_file", "token", "token_file", "allow_plaintext", "binary"];
/// A variable name that is a prefix of a key is reported as a misspelling if it has at least this length.
const TRUNCATED_LEN_MIN: usize = 3;

/// All configuration keys, written as `section.key`, each with a value of its type.
struct ConfigKeys(BTreeMap<String, toml::Value>);

impl ConfigKeys {
    fn all() -> Self {
        let path = || Some(PathBuf::new());
        // TOML leaves out keys that are unset by default, so give them a value.
        let tls = Tls {
            certificate: path(),
            key: path(),
            ca_file: path(),
            client_ca: path(),
            client_crl: path(),
            ..Tls::default()
        };
        let audit = audit::AuditSettings { file: path() };
        let jwt = JwtSettings { ca: path(), keys_token_file: path(), ..JwtSettings::default() };
        let auth =
            AuthSettings { admin_token_file: path(), app_token_file: path(), ..AuthSettings::default() };
        let cluster = ClusterSection { secret_file: path(), ..ClusterSection::default() };
        let all = toml::Table::try_from(Config { cluster, auth, tls, jwt, audit, ..Config::default() })
            .unwrap_or_default();
        let keys = all.into_iter().flat_map(|(name, value)| match value {
            toml::Value::Table(section) => {
                section.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)).collect()
            }
            _ => vec![(name, value)],
        });
        Self(keys.collect())
    }

    /// Returns the key that `variable` sets, if any. A name with `__` is returned even if no such key exists.
    ///
    /// # Errors
    /// The suggested variable name, if `variable` looks like a misspelled setting.
    fn key_for_variable(&self, variable: &str) -> Result<Option<String>, String> {
        let Some(name) = variable.strip_prefix(PREFIX).map(str::to_lowercase) else { return Ok(None) };
        if OTHER_VARIABLES.contains(&name.as_str()) {
            return Ok(None);
        }
        if name.contains("__") || self.0.contains_key(&name) {
            return Ok(Some(name.replace("__", ".")));
        }
        let distance = |key: &String| {
            let key = key.replace('.', "_");
            let is_truncated_key = name.len() >= TRUNCATED_LEN_MIN && key.starts_with(&name);
            if is_truncated_key { 0 } else { strsim::damerau_levenshtein(&name, &key) }
        };
        match self.0.keys().min_by_key(|key| distance(key)) {
            Some(key) if distance(key) <= (name.len() / 5).max(1) => {
                Err(format!("{PREFIX}{}", key.replace('.', "__").to_uppercase()))
            }
            Some(_) | None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_that_resembles_a_setting_is_an_error_and_others_are_ignored() {
        let keys = ConfigKeys::all();
        for (variable, suggestion) in [
            ("BBQ_LISEN", "BBQ_LISTEN"),
            ("BBQ_DATA", "BBQ_DATA_DIR"),
            ("BBQ_LOG_LEVEL", "BBQ_LOG__LEVEL"),
            ("BBQ_LIMITS_MESAGE_BYTES", "BBQ_LIMITS__MESSAGE_BYTES"),
            ("BBQ_TLS_CERT", "BBQ_TLS__CERTIFICATE"),
        ] {
            assert_eq!(keys.key_for_variable(variable), Err(suggestion.to_owned()));
        }
        let makefile_names = ["TOOLS", "TEST_BUF", "CLIENTS", "CLIENTS_TARGET"];
        let exec_handler_names =
            ["QUEUE", "SEQUENCE", "ATTEMPT", "PUBLISHED_AT", "ORDERING_KEY", "PRIORITY", "ATTR_A"];
        let kubernetes_names =
            ["PORT", "SERVICE_HOST", "SERVICE_PORT", "PORT_6789_TCP", "PORT_6789_TCP_ADDR"];
        for name in [&makefile_names[..], &exec_handler_names, &kubernetes_names].concat() {
            // A service for metrics may be called `bbq-operations`.
            for variable in [format!("BBQ_{name}"), format!("BBQ_OPERATIONS_{name}")] {
                assert_eq!(keys.key_for_variable(&variable), Ok(None), "{variable}");
            }
        }
        assert_eq!(keys.key_for_variable("BBQ_OPERATIONS_LISTEN"), Ok(Some("operations_listen".to_owned())));
        assert_eq!(
            keys.key_for_variable("BBQ_LOG__LEVLE"),
            Ok(Some("log.levle".to_owned())),
            "it has a section"
        );
    }
}
