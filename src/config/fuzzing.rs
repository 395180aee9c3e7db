//! A fuzz target: any configuration that parses must survive a round trip through `to_toml`.

use super::load::merge_sources;
use super::{Config, ConfigError};

fn parse_config(toml: &str) -> Result<Config, ConfigError> {
    merge_sources(Some(("bbq.toml".to_owned(), toml.to_owned())), std::iter::empty(), &[], |_| Vec::new())
}

/// The input is the text of a `bbq.toml`.
pub fn config(bytes: &[u8]) {
    let Ok(toml) = std::str::from_utf8(bytes) else { return };
    let Ok(config) = parse_config(toml) else { return };
    let serialized = config.to_toml();
    match parse_config(&serialized) {
        Ok(reparsed) => assert_eq!(reparsed.to_toml(), serialized),
        Err(error) => panic!("{error}: {serialized}"),
    }
}
