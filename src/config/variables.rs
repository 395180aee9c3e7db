//! Maps `BBQ_` environment variables to configuration keys.
//!
//! Other programs use the prefix too: Kubernetes sets `BBQ_PORT` if a service is called `bbq`.
//! So an unknown variable is an error only if it looks like a setting.

use std::path::PathBuf;

use super::{Config, Tls};
use crate::middleware::jwt::JwtSettings;
use crate::telemetry::audit;

const PREFIX: &str = "BBQ_";
/// Variables that are flags of a command.
const NOT_KEYS: [&str; 6] = ["profile", "config", "token", "token_file", "join", "join_file"];
/// Shorter names are not taken for the beginning of a key.
const BEGINNING_MIN: usize = 3;

/// All keys, sections joined by dots.
pub(super) struct ConfigKeys(Vec<String>);

impl ConfigKeys {
    pub(super) fn all() -> Self {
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

    /// The key that a variable sets, if any. It need not exist if its name has a section.
    ///
    /// # Errors
    /// The variable that was meant, if that is another one.
    pub(super) fn of(&self, variable: &str) -> Result<Option<String>, String> {
        let Some(name) = variable.strip_prefix(PREFIX).map(str::to_lowercase) else { return Ok(None) };
        if NOT_KEYS.contains(&name.as_str()) {
            return Ok(None);
        }
        if name.contains("__") || self.0.contains(&name) {
            return Ok(Some(name.replace("__", ".")));
        }
        let distance = |key: &String| {
            let key = key.replace('.', "_");
            let begins = name.len() >= BEGINNING_MIN && key.starts_with(&name);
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
        for (variable, meant) in [
            ("BBQ_LISEN", "BBQ_LISTEN"),
            ("BBQ_DATA", "BBQ_DATA_DIR"),
            ("BBQ_LOG_LEVEL", "BBQ_LOG__LEVEL"),
            ("BBQ_LIMITS_MESAGE_BYTES", "BBQ_LIMITS__MESSAGE_BYTES"),
            ("BBQ_TLS_CERT", "BBQ_TLS__CERTIFICATE"),
        ] {
            assert_eq!(keys.of(variable), Err(meant.to_owned()));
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
