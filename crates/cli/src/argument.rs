//! Parsers for argument values: numbers, rates, choices, attributes, grants and commands. Durations, times and sizes
//! are in [`bbq_types::notation`].
//!
//! Every error states the allowed range or gives an example of a valid value.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::bail;
use bbq_client::proto::{Grant, Permission};
use bbq_types::notation::{duration, size, wait};
use bbq_types::{LEASE_MAX, LEASE_MIN, RETRY_DELAY_MAX};
use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Command, ValueEnum};

/// The most messages per period of a rate limit, and its largest burst.
pub(super) const RATE_MAX: u64 = 1_000_000;
/// The shortest and the longest period of a rate limit.
const RATE_PERIODS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(30 * 24 * 3600);
/// The most failures in a row that a circuit breaker can wait for.
const BREAKER_FAILURES_MAX: u64 = 10_000;

/// The value of a setting that the word `none` turns off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Switch<T> {
    Off,
    On(T),
}

/// A number of messages per period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rate {
    pub(super) messages: u32,
    pub(super) period: Duration,
}

/// Parses a rate such as `5/s`, `100/m` or `10/15m`, or `none`.
pub(super) fn rate(text: &str) -> Result<Switch<Rate>, String> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(Switch::Off);
    }
    let (count, period) = text.split_once('/').unwrap_or((text, ""));
    let count = count.trim();
    let period = period.trim();
    if count.parse::<u64>() == Ok(0) {
        return Err(
            "a rate of 0 would deliver nothing; give `none` for no limit, or pause the queue".to_owned()
        );
    }
    let messages: u32 = parse_integer(count, &(1..=RATE_MAX)).map_err(|_| {
        format!("give a whole number, 1 to {RATE_MAX}, per period, such as 5/s, 100/m or 1/2s; or `none`")
    })?;
    // A bare unit means one of it.
    let one = if period.starts_with(char::is_alphabetic) { "1" } else { "" };
    match duration(&format!("{one}{period}")) {
        Ok(period) if RATE_PERIODS.contains(&period) => Ok(Switch::On(Rate { messages, period })),
        Ok(_) | Err(_) => Err(format!(
            "give a period of 1s to 30days, such as {messages}/s, {messages}/m or {messages}/15m"
        )),
    }
}

/// Parses the number of failures that opens a circuit breaker, or `none`.
pub(super) fn breaker_failures(text: &str) -> Result<Switch<u32>, String> {
    if text.eq_ignore_ascii_case("none") {
        return Ok(Switch::Off);
    }
    let failures = parse_integer(text, &(1..=BREAKER_FAILURES_MAX));
    failures.map(Switch::On).map_err(|problem| format!("{problem}, or `none` for no circuit breaker"))
}

/// Parses the delay of a nack. Rejects one above `RETRY_DELAY_MAX`, which the server would silently clamp.
pub(super) fn nack_delay(text: &str) -> Result<Duration, String> {
    let delay = Some(wait(text)?).filter(|&delay| delay <= RETRY_DELAY_MAX.into());
    delay.ok_or_else(|| "give at most 30days".to_owned())
}

/// Parses a lease extension. Rejects one out of range, which the server would silently clamp.
pub(super) fn lease_extension(text: &str) -> Result<Duration, String> {
    let bounds: RangeInclusive<Duration> = LEASE_MIN.into()..=LEASE_MAX.into();
    Some(duration(text)?).filter(|lease| bounds.contains(lease)).ok_or_else(|| "give 1s to 12h".to_owned())
}

/// Returns a clap value parser for an integer within `bounds`.
pub fn integer<T>(
    bounds: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: TryFrom<u64> + 'static,
{
    move |text| parse_integer(text, &bounds)
}

/// Parses an integer within `bounds`.
pub(super) fn parse_integer<T: TryFrom<u64>>(text: &str, bounds: &RangeInclusive<u64>) -> Result<T, String> {
    let number = text.parse::<u64>().ok().filter(|number| bounds.contains(number));
    number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| match (bounds.start(), bounds.end()) {
        (min, &u64::MAX) => format!("give a whole number, {min} or more"),
        (min, max) => format!("give a whole number, {min} to {max}"),
    })
}

/// Parses a growth factor: a finite number of at least 1.
pub(super) fn factor(text: &str) -> Result<f64, String> {
    let factor = text.parse().ok().filter(|factor: &f64| *factor >= 1.0 && factor.is_finite());
    factor.ok_or_else(|| "give a number, 1 or more, such as 2 or 1.5".to_owned())
}

/// Parses a finite number greater than 0.
pub(super) fn positive_number(text: &str) -> Result<f64, String> {
    let number = text.parse().ok().filter(|number: &f64| *number > 0.0 && number.is_finite());
    number.ok_or_else(|| "give a number greater than 0".to_owned())
}

/// Returns a clap value parser for a size within `bounds`.
pub(super) fn size_within(
    bounds: RangeInclusive<u32>,
) -> impl Fn(&str) -> Result<u32, String> + Clone + Send + Sync + 'static {
    move |text| {
        let bytes = u32::try_from(size(text)?).ok().filter(|bytes| bounds.contains(bytes));
        bytes.ok_or_else(|| format!("give {} to {} bytes", bounds.start(), bounds.end()))
    }
}

/// Returns the spelling of a choice that `--help` lists. The API and the docs spell `by-key` as `BY_KEY`.
pub(super) fn choice_name(text: &str) -> String {
    text.trim().to_lowercase().replace('_', "-")
}

/// Returns a clap value parser for the variants of `T`, in either spelling.
pub(super) fn choice<T: ValueEnum + Send + Sync + 'static>() -> impl TypedValueParser<Value = T> {
    Choice(PhantomData)
}

#[derive(Clone)]
struct Choice<T>(PhantomData<T>);

impl<T: ValueEnum + Send + Sync + 'static> TypedValueParser for Choice<T> {
    type Value = T;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        EnumValueParser::new().parse_ref(command, arg, choice_name(&value.to_string_lossy()).as_ref())
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(T::value_variants().iter().filter_map(T::to_possible_value)))
    }
}

/// Parses a shell command. An empty one is rejected: it would succeed and so ack every message unprocessed.
pub(super) fn command(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        return Err(
            "an empty command would ack every message without processing it; give a command".to_owned()
        );
    }
    Ok(text.to_owned())
}

/// Parses `KEY=VALUE`.
pub(super) fn attribute(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some(_) | None => Err("give KEY=VALUE".to_owned()),
    }
}

/// Fails if a repeated `KEY=VALUE` flag gives one key two values. Only the last would count.
pub(super) fn check_one_value_per_key(flag: &str, pairs: &[(String, String)]) -> anyhow::Result<()> {
    let mut values = HashMap::new();
    for (key, value) in pairs {
        if let Some(other) = values.insert(key, value).filter(|&other| other != value) {
            bail!("{flag} gives {key:?} the values {other:?} and {value:?}; give each key one value");
        }
    }
    Ok(())
}

/// Parses `PERMISSION` or `PERMISSION:QUEUES`.
pub(super) fn grant(text: &str) -> Result<Grant, String> {
    let (permission, queues) = match text.split_once(':') {
        Some((permission, "")) if choice_name(permission) == "admin" => {
            return Err("give `admin` without a colon".to_owned());
        }
        // The server reads an empty pattern as all queues, which is unlikely to be the intent here.
        Some((permission, "")) => {
            return Err(format!(
                "the queue pattern after the colon is empty; give `{permission}:NAME` or \
                 `{permission}:PREFIX*`, or `{permission}` for every queue"
            ));
        }
        Some((permission, queues)) => (permission, queues),
        None => (text, ""),
    };
    let permission = match choice_name(permission).as_str() {
        "publish" => Permission::Publish,
        "consume" => Permission::Consume,
        "read" => Permission::Read,
        "manage" => Permission::Manage,
        "admin" => Permission::Admin,
        _ => {
            return Err(
                "give admin, or publish, consume, read or manage, optionally followed by `:NAME` or `:PREFIX*`"
                    .to_owned(),
            );
        }
    };
    Ok(Grant { permission: permission.into(), queue_pattern: queues.to_owned() })
}

/// Converts a duration to its protobuf form.
pub(super) fn to_proto_duration(duration: Duration) -> prost_types::Duration {
    // Saturate on overflow; the server rejects such a duration anyway.
    prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration { seconds: i64::MAX, nanos: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_number_is_rejected_with_the_allowed_range() {
        let number = |text| parse_integer::<u32>(text, &(0..=9));
        assert_eq!((number("0"), number("9")), (Ok(0), Ok(9)));
        for bad in ["-1", "10", "1.5", "", "99999999999999999999"] {
            assert_eq!(number(bad), Err("give a whole number, 0 to 9".to_owned()), "{bad}");
        }
        assert_eq!(
            parse_integer::<u64>("-3", &(1..=u64::MAX)),
            Err("give a whole number, 1 or more".to_owned())
        );
    }

    #[test]
    fn a_negative_wait_is_none_and_what_the_server_would_clamp_is_rejected() {
        assert_eq!(nack_delay("-1h"), Ok(Duration::ZERO));
        assert!(nack_delay("30d").is_ok() && nack_delay("31d").is_err());
        assert!(lease_extension("12h").is_ok() && lease_extension("13h").is_err());
    }

    #[test]
    fn a_key_may_be_repeated_only_with_the_same_value() {
        let check =
            |pairs: [&str; 3]| check_one_value_per_key("--attr", &pairs.map(|it| attribute(it).unwrap()));
        assert!(check(["a=1", "b=2", "a=1"]).is_ok());
        assert!(check(["a=1", "b=2", "a=2"]).is_err());
    }

    #[test]
    fn a_grant_with_an_empty_pattern_is_rejected() {
        assert!(grant("consume:").unwrap_err().contains("`consume` for every queue"));
        assert_eq!(grant("consume").unwrap().queue_pattern, "");
        assert_eq!(grant("consume:jobs").unwrap().queue_pattern, "jobs");
    }

    #[test]
    fn a_rate_is_a_count_per_period() {
        for (text, messages, seconds) in
            [("5/s", 5, 1), ("100/m", 100, 60), ("1/h", 1, 3600), ("10/15m", 10, 900)]
        {
            let period = Duration::from_secs(seconds);
            assert_eq!(rate(text), Ok(Switch::On(Rate { messages, period })), "{text}");
        }
        assert_eq!(rate("none"), Ok(Switch::Off));
        for (bad, expected) in [
            ("0", "`none` for no limit, or pause"),
            ("0/s", "`none` for no limit, or pause"),
            ("7", "such as 7/s"),
            ("7/x", "such as 7/s"),
            ("7/10", "such as 7/s"),
            ("7/ms", "1s to 30days"),
            ("7/31d", "1s to 30days"),
            ("0.5/s", "1/2s"),
            ("-1/s", "1 to 1000000"),
            ("1000001/s", "1 to 1000000"),
        ] {
            assert!(rate(bad).unwrap_err().contains(expected), "{bad}: {:?}", rate(bad));
        }
    }
}
