//! Turns values as people write them into the plain values of the settings: `8MiB`, `30s`, `localhost:6789`, `~/bbq`.
//!
//! The end of a key says what it holds, so a new setting needs no entry here.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use bbq_types::notation;
use figment::value::{Dict, Value};

use super::sections::is_host_and_port;

/// Returns the addresses of `host:port`.
pub(super) type Resolver = fn(&str) -> Vec<SocketAddr>;

/// Asks the system's resolver. Blocks.
pub(super) fn resolve(address: &str) -> Vec<SocketAddr> {
    address.to_socket_addrs().map_or_default(Iterator::collect)
}

/// Rewrites the values of `table`, whose keys start with `prefix`.
pub(super) fn normalize(table: &mut Dict, prefix: &str, resolver: Resolver) -> Result<(), String> {
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        match value {
            Value::Dict(_, section) => normalize(section, &format!("{key}."), resolver)?,
            Value::String(_, text) => {
                *value =
                    plain(&key, text, resolver).map_err(|problem| format!("{key} is {text:?}: {problem}"))?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn plain(key: &str, text: &str, resolver: Resolver) -> Result<Value, String> {
    Ok(if key.ends_with("bytes") || key.ends_with("bytes_per_second") {
        notation::size(text)?.into()
    } else if key.ends_with("_ms") {
        let milliseconds =
            text.trim().parse().or_else(|_| notation::duration(text).map(|it| it.as_millis()))?;
        u64::try_from(milliseconds).map_err(|_| "the duration is too long")?.into()
    } else if key.ends_with("listen") {
        listen_address(text.trim(), resolver)?.into()
    } else if ["memory", "log.format", "tls.client_auth"].contains(&key) {
        text.trim().to_lowercase().into()
    } else if key == "data_dir" || text.starts_with("~/") {
        path(text)?.to_str().ok_or("the home directory's name is not UTF-8")?.into()
    } else {
        text.into()
    })
}

/// Resolves a host's name. IPv4 wins, as in the defaults.
fn listen_address(text: &str, resolver: Resolver) -> Result<String, String> {
    if text.is_empty() || text.starts_with("unix:") || text.parse::<SocketAddr>().is_ok() {
        return Ok(text.to_owned());
    }
    if text.eq_ignore_ascii_case("off") {
        return Ok(String::new());
    }
    if !is_host_and_port(text) {
        return Err(
            "give a host and a port, such as localhost:6789, or 0.0.0.0:6789 for every interface".to_owned()
        );
    }
    let address = resolver(text).into_iter().min_by_key(SocketAddr::is_ipv6);
    address
        .map(|it| it.to_string())
        .ok_or_else(|| "that host has no address; give one of this machine".to_owned())
}

/// Parses a path, in which `~` is the home directory. Refuses what else only a shell would expand, since that would
/// create a directory such as `$HOME`.
pub(crate) fn path(text: &str) -> Result<PathBuf, String> {
    let literal = Path::new(text);
    let remedy = format!("give the full path, or ./{text} for a directory with this very name");
    match literal.strip_prefix("~") {
        // A server would start empty beside that data.
        Ok(_) if literal.exists() => {
            Err(format!("~ is the home directory, but ./{text} exists too; {remedy}"))
        }
        Ok(rest) => {
            let home =
                std::env::home_dir().ok_or_else(|| format!("this user has no home directory; {remedy}"))?;
            Ok(home.join(rest))
        }
        Err(_) if text.starts_with(['~', '$']) => Err(format!("only ~/ is expanded; {remedy}")),
        Err(_) => Ok(literal.to_owned()),
    }
}
