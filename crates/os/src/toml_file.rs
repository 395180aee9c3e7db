//! Reads TOML files that people write, with errors that name the key and suggest a correction.

use std::path::Path;

use anyhow::{Result, anyhow};
use figment::Figment;
use figment::error::Kind;
use figment::providers::Format;
use figment::value::Value;
use serde::de::DeserializeOwned;

/// TOML as a source for figment. Its own `Toml` would compile a second version of the parser.
pub struct Toml;

impl Format for Toml {
    type Error = toml::de::Error;

    const NAME: &'static str = "TOML";

    fn from_str<T: DeserializeOwned>(text: &str) -> Result<T, Self::Error> {
        toml::from_str(text)
    }
}

/// Reads and parses the file at `path`. Blocks.
///
/// # Errors
/// If the file cannot be read, is not TOML, or does not match `T`.
pub fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let name = path.display();
    let text = crate::text_file::read(path)
        .map_err(|error| anyhow!("cannot read the configuration {name}: {error}"))?;
    let data = Figment::from(Toml::string(&text));
    data.extract().map_err(|error| anyhow!("{name}: {}", describe_error(&data, &error)))
}

/// Describes in one line why `data` could not be extracted. Names the key, and suggests one if it is unknown.
#[must_use]
pub fn describe_error(data: &Figment, error: &figment::Error) -> String {
    let path = error.path.join(".");
    match &error.kind {
        Kind::UnknownField(field, valid_keys) => {
            let key = match error.path.last() {
                Some(last) if last == field => path,
                Some(_) => format!("{path}.{field}"),
                None => field.clone(),
            };
            unknown_key_message(&key, field, valid_keys)
        }
        Kind::Message(text) if path.is_empty() => flatten_to_one_line(text),
        Kind::Message(text) => match data.find_value(&path).ok().as_ref().and_then(Value::as_str) {
            Some(value) => format!("{path} is {value:?}: {}", flatten_to_one_line(text)),
            None => format!("{path}: {}", flatten_to_one_line(text)),
        },
        Kind::InvalidType(found, expected) | Kind::InvalidValue(found, expected) => {
            format!(
                "{path}: expected {}, found {}",
                describe_type(expected),
                flatten_to_one_line(&found.to_string())
            )
        }
        kind => format!("{path}: {}", flatten_to_one_line(&kind.to_string())),
    }
}

/// Replaces the name of a Rust type, as serde reports it, by what to write in the file.
fn describe_type(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number, 0 to 255",
        "u16" => "a whole number, 0 to 65535",
        "u32" => "a whole number, 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "f32" | "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => r#"a list in [brackets], with each string in "quotes""#,
        "a map" => "a table",
        _ if expected.starts_with("a nonzero ") => "a whole number, 1 or more",
        _ if expected.starts_with("struct ") => "a table",
        _ => expected,
    }
}

fn unknown_key_message(key: &str, field: &str, valid_keys: &[&str]) -> String {
    let nearest =
        valid_keys.iter().map(|valid_key| (strsim::damerau_levenshtein(field, valid_key), valid_key)).min();
    match nearest {
        Some((distance, nearest)) if distance <= 3 && distance < field.len() => {
            let section = key.strip_suffix(field).unwrap_or_default();
            format!("unknown key `{key}`; did you mean `{section}{nearest}`?")
        }
        Some(_) | None => format!("unknown key `{key}`; the valid keys are {}", valid_keys.join(", ")),
    }
}

/// Flattens a TOML parse error to one line, dropping its source excerpt.
fn flatten_to_one_line(text: &str) -> String {
    let is_excerpt = |line: &&str| line.contains(" | ") || line.trim_end().ends_with('|');
    let lines = text.lines().filter(|line| !is_excerpt(line)).map(str::trim).filter(|line| !line.is_empty());
    lines.collect::<Vec<_>>().join(": ")
}
