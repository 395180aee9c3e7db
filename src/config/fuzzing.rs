//! A fuzz target: any configuration that parses must survive a round trip through `to_toml`.

use super::load::combine;
use super::{Config, ConfigError};

fn text(toml: &str) -> Result<Config, ConfigError> {
    combine(Some(("bbq.toml".to_owned(), toml.to_owned())), std::iter::empty(), &[])
}

/// The input is the text of a `bbq.toml`.
pub fn config(bytes: &[u8]) {
    let Ok(toml) = std::str::from_utf8(bytes) else { return };
    let Ok(config) = text(toml) else { return };
    let written = config.to_toml();
    match text(&written) {
        Ok(again) => assert_eq!(again.to_toml(), written),
        Err(error) => panic!("{error}: {written}"),
    }
}
