//! Loads the configuration. Flags override `BBQ_*` variables, which override the file and then the defaults.
//!
//! `BBQ_LIMITS__CALLS` sets `limits.calls`. An unknown key is an error that names its source and suggests a
//! correction. An unknown variable is an error only if it resembles a setting, because other programs use the
//! prefix too: Kubernetes sets `BBQ_PORT` for a service named `bbq`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use figment::error::Kind;
use figment::providers::{Format as _, Serialized, Toml};
use figment::util::nest;
use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};

use super::trust::{FileOrigin, Untrusted};
use super::{Config, InvalidSetting, Tls, trust};
use crate::middleware::jwt::JwtSettings;
use crate::telemetry::audit;

/// The default configuration file. It is optional.
const FILE: &str = "bbq.toml";

/// One key given on the command line or in the environment.
#[derive(Clone, Debug, PartialEq)]
pub struct Override {
    /// The key, sections joined by dots.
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
    Untrusted(#[from] Untrusted),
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
    #[error("--set {0:?}: expected KEY=VALUE, such as limits.calls=1000")]
    Pair(String),
}

impl Override {
    /// The override from a named flag. `value` is always a string, even if it looks like a number.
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
        Ok(Self { key: key.to_owned(), value: parsed(value), origin: format!("--set {key}") })
    }

    /// The override from an environment variable, if that variable sets a key.
    fn variable(keys: &ConfigKeys, (name, value): (String, String)) -> Result<Option<Self>, ConfigError> {
        match keys.of(&name) {
            Ok(key) => Ok(key.map(|key| Self { key, value: parsed(&value), origin: name })),
            Err(suggestion) => {
                let reason = format!("there is no such setting; did you mean {suggestion}?");
                Err(ConfigError::Source { origin: name, reason })
            }
        }
    }
}

fn parsed(value: &str) -> Value {
    let Ok(value) = value.parse();
    value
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
    let text = |text: std::ffi::OsString| text.into_string().ok();
    let variables = std::env::vars_os().filter_map(|(name, value)| Some((text(name)?, text(value)?)));
    combine(read(file)?, variables, overrides)
}

/// Reads any TOML file, with the same error messages as the configuration. Blocks.
pub fn read_toml<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T, ConfigError> {
    let read = fs::read_to_string(path);
    let text = read.map_err(|error| ConfigError::Read { path: path.to_owned(), error })?;
    let source = ConfigSource { name: path.display().to_string(), data: Figment::from(Toml::string(&text)) };
    source.data.extract().map_err(|error| explain(&source, &error))
}

fn read(file: Option<&Path>) -> Result<Option<(String, String)>, ConfigError> {
    let path = file.unwrap_or(Path::new(FILE));
    trust::verify(path, if file.is_some() { FileOrigin::Named } else { FileOrigin::Found })?;
    match fs::read_to_string(path) {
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

/// Merges the sources over the defaults. `file` is the file's name and text.
pub(super) fn combine(
    file: Option<(String, String)>,
    variables: impl Iterator<Item = (String, String)>,
    overrides: &[Override],
) -> Result<Config, ConfigError> {
    let mut sources = Vec::new();
    if let Some((name, text)) = file {
        sources.push(ConfigSource { name, data: Figment::from(Toml::string(&text)) });
    }
    let keys = ConfigKeys::all();
    let variables = variables.filter_map(|variable| Override::variable(&keys, variable).transpose());
    for one in variables.chain(overrides.iter().cloned().map(Ok)) {
        let one = one?;
        sources.push(ConfigSource { name: one.origin.clone(), data: Figment::from(one) });
    }

    // Check each source separately first, so that an error can name it.
    let mut all = Figment::from(Serialized::defaults(Config::default()));
    for source in &sources {
        let alone = Figment::from(Serialized::defaults(Config::default())).merge(&source.data);
        alone.extract::<Config>().map_err(|error| explain(source, &error))?;
        all = all.merge(&source.data);
    }
    let together = ConfigSource { name: "configuration".to_owned(), data: all };
    let config: Config = together.data.extract().map_err(|error| explain(&together, &error))?;
    config.check().map_err(|invalid| {
        let source_of_key = sources.iter().rev().find(|source| source.data.contains(invalid.key));
        ConfigError::Value { origin: source_of_key.unwrap_or(&together).name.clone(), invalid }
    })?;
    Ok(config)
}

fn explain(source: &ConfigSource, error: &figment::Error) -> ConfigError {
    let path = error.path.join(".");
    let reason = match &error.kind {
        Kind::UnknownField(field, known) => {
            let key = match error.path.last() {
                Some(last) if last == field => path,
                Some(_) => format!("{path}.{field}"),
                None => field.clone(),
            };
            unknown(&key, field, known)
        }
        Kind::Message(text) if path.is_empty() => one_line(text),
        Kind::Message(text) => match source.data.find_value(&path).ok().as_ref().and_then(Value::as_str) {
            Some(value) => format!("{path} is {value:?}: {}", one_line(text)),
            None => format!("{path}: {}", one_line(text)),
        },
        kind => format!("{path}: {}", one_line(&kind.to_string())),
    };
    ConfigError::Source { origin: source.name.clone(), reason }
}

fn unknown(key: &str, field: &str, known: &[&str]) -> String {
    let nearest = known.iter().map(|known| (strsim::damerau_levenshtein(field, known), known)).min();
    match nearest {
        Some((distance, nearest)) if distance <= 3 && distance < field.len() => {
            let section = key.strip_suffix(field).unwrap_or_default();
            format!("unknown key `{key}`; did you mean `{section}{nearest}`?")
        }
        Some(_) | None => format!("unknown key `{key}`; there are {}", known.join(", ")),
    }
}

/// Flattens a TOML parse error to one line, dropping its source excerpt.
fn one_line(text: &str) -> String {
    let is_drawing = |line: &&str| line.contains(" | ") || line.trim_end().ends_with('|');
    let lines = text.lines().filter(|line| !is_drawing(line)).map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(": ")
}

const PREFIX: &str = "BBQ_";
/// Variables that correspond to CLI flags instead of settings.
const NOT_KEYS: [&str; 6] = ["profile", "config", "token", "token_file", "join", "join_file"];
/// The shortest name that is treated as a truncated key.
const TRUNCATED_LEN_MIN: usize = 3;

/// All keys, sections joined by dots.
struct ConfigKeys(Vec<String>);

impl ConfigKeys {
    fn all() -> Self {
        let path = || Some(PathBuf::new());
        // TOML leaves out keys that are unset by default, so give them a value.
        let tls =
            Tls { certificate: path(), key: path(), client_ca: path(), client_crl: path(), ..Tls::default() };
        let audit = audit::AuditSettings { file: path() };
        let jwt = JwtSettings { ca: path(), ..JwtSettings::default() };
        let all = toml::Table::try_from(Config { tls, jwt, audit, ..Config::default() }).unwrap_or_default();
        let keys = all.into_iter().flat_map(|(name, value)| match value {
            toml::Value::Table(section) => section.keys().map(|key| format!("{name}.{key}")).collect(),
            _ => vec![name],
        });
        Self(keys.collect())
    }

    /// Returns the key that `variable` sets, if any. A name with `__` is returned even if no such key exists.
    ///
    /// # Errors
    /// The suggested variable name, if `variable` looks like a misspelled setting.
    fn of(&self, variable: &str) -> Result<Option<String>, String> {
        let Some(name) = variable.strip_prefix(PREFIX).map(str::to_lowercase) else { return Ok(None) };
        if NOT_KEYS.contains(&name.as_str()) {
            return Ok(None);
        }
        if name.contains("__") || self.0.contains(&name) {
            return Ok(Some(name.replace("__", ".")));
        }
        let distance = |key: &String| {
            let key = key.replace('.', "_");
            let begins = name.len() >= TRUNCATED_LEN_MIN && key.starts_with(&name);
            if begins { 0 } else { strsim::damerau_levenshtein(&name, &key) }
        };
        match self.0.iter().min_by_key(|key| distance(key)) {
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
            assert_eq!(keys.of(variable), Err(suggestion.to_owned()));
        }
        let of_make = ["TOOLS", "NOTICES", "TEST_BUF", "CLIENTS", "CLIENTS_TARGET"];
        let of_exec = ["QUEUE", "SEQUENCE", "ATTEMPT", "PUBLISHED_AT", "ORDERING_KEY", "PRIORITY", "ATTR_A"];
        let of_services = ["PORT", "SERVICE_HOST", "SERVICE_PORT", "PORT_6789_TCP", "PORT_6789_TCP_ADDR"];
        for name in [&of_make[..], &of_exec, &of_services].concat() {
            // A service for metrics may be called `bbq-operations`.
            for variable in [format!("BBQ_{name}"), format!("BBQ_OPERATIONS_{name}")] {
                assert_eq!(keys.of(&variable), Ok(None), "{variable}");
            }
        }
        assert_eq!(keys.of("BBQ_OPERATIONS_LISTEN"), Ok(Some("operations_listen".to_owned())));
        assert_eq!(keys.of("BBQ_LOG__LEVLE"), Ok(Some("log.levle".to_owned())), "it has a section");
    }
}
