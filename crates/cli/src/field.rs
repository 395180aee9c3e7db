//! Serde deserializers for the settings in a `bbq apply` file.
//!
//! They reuse the parsers of [`super::argument`], so a file gets the same errors as a flag: the allowed range
//! or an example of a valid value, instead of serde's type mismatch.

use std::fmt;
use std::time::Duration;

use bbq_types::notation;
use clap::ValueEnum;
use serde::de::{Deserialize, Deserializer, Error, Visitor};

use super::argument::{self, Rate, Switch};

/// A setting's value in a file.
enum Scalar {
    Text(String),
    Integer(i128),
    Bool(bool),
    /// A float, formatted as text.
    Float(String),
}

/// Deserializes a duration from a string such as `"90s"`.
pub(super) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    let parsed = match &scalar {
        Scalar::Integer(number) if *number >= 0 => {
            Err(format!("give a unit too, in quotes, such as \"{number}s\""))
        }
        Scalar::Integer(_) => Err("it must not be negative".to_owned()),
        Scalar::Text(_) | Scalar::Bool(_) | Scalar::Float(_) => notation::duration(&scalar.text()),
    };
    parsed.map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes an unsigned integer, bounded only by its type.
pub(super) fn count<'de, T, D>(deserializer: D) -> Result<Option<T>, D::Error>
where
    T: TryFrom<u64> + HasMax,
    D: Deserializer<'de>,
{
    let scalar = Scalar::deserialize(deserializer)?;
    // Reject quoted numbers, which other tools that read the file would treat as strings.
    let parsed = match &scalar {
        Scalar::Integer(number) => argument::parse_integer(&number.to_string(), &(0..=T::MAX_VALUE)),
        Scalar::Text(_) => Err("give a whole number, without quotes".to_owned()),
        Scalar::Bool(_) | Scalar::Float(_) => argument::parse_integer(&scalar.text(), &(0..=T::MAX_VALUE)),
    };
    parsed.map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes a size, given as a number of bytes or as a string with a unit.
pub(super) fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    notation::size(&scalar.text()).map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes a growth factor of at least 1.
pub(super) fn factor<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    argument::factor(&scalar.text()).map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes a rate such as `"5/s"`, or `"none"`.
pub(super) fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Switch<Rate>>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    argument::rate(&scalar.text()).map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes the burst of a rate limit.
pub(super) fn burst<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    let parsed = argument::parse_integer(&scalar.text(), &(1..=argument::RATE_MAX));
    parsed.map(Some).map_err(|problem| scalar.error(&problem))
}

/// Deserializes the number of failures that opens a circuit breaker, or `"none"`.
pub(super) fn breaker_failures<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Switch<u32>>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    argument::breaker_failures(&scalar.text()).map(Some).map_err(|problem| scalar.error(&problem))
}

pub(super) fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<bool>, D::Error> {
    match Scalar::deserialize(deserializer)? {
        Scalar::Bool(flag) => Ok(Some(flag)),
        scalar => Err(scalar.error("give true or false, without quotes")),
    }
}

/// Deserializes an enum from the names that its flag accepts.
pub(super) fn choice<'de, T: ValueEnum, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    let scalar = Scalar::deserialize(deserializer)?;
    T::from_str(&argument::choice_name(&scalar.text()), false).map(Some).map_err(|_| {
        let values = T::value_variants().iter().filter_map(ValueEnum::to_possible_value);
        let names = values.map(|value| value.get_name().to_owned()).collect::<Vec<_>>();
        scalar.error(&format!("give one of {}", names.join(", ")))
    })
}

/// An unsigned integer type.
pub(super) trait HasMax {
    /// The type's largest value.
    const MAX_VALUE: u64;
}

impl HasMax for u32 {
    const MAX_VALUE: u64 = 0xffff_ffff;
}

impl HasMax for u64 {
    const MAX_VALUE: u64 = u64::MAX;
}

impl Scalar {
    fn text(&self) -> String {
        match self {
            Self::Text(text) | Self::Float(text) => text.clone(),
            Self::Integer(number) => number.to_string(),
            Self::Bool(flag) => flag.to_string(),
        }
    }

    /// Builds the error for an invalid value. The caller, `read_toml`, adds the key to the message, and also
    /// the value if it is a string. Values of other types are therefore added here.
    fn error<E: Error>(&self, problem: &str) -> E {
        match self {
            Self::Text(_) => E::custom(problem),
            Self::Integer(_) | Self::Bool(_) | Self::Float(_) => {
                E::custom(format!("it is {}; {problem}", self.text()))
            }
        }
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or a number")
    }

    fn visit_str<E>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(text.to_owned()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Scalar, E> {
        Ok(Scalar::Integer(number.into()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Scalar, E> {
        Ok(Scalar::Integer(number.into()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Scalar, E> {
        Ok(Scalar::Float(number.to_string()))
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Scalar, E> {
        Ok(Scalar::Bool(flag))
    }
}
