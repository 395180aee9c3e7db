//! Parsers for argument values: durations, times, numbers, sizes, rates, attributes, grants and commands.
//!
//! Every error states the allowed range or gives an example of a valid value.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use anyhow::bail;
use bbq_client::proto::{Grant, Permission};
use bbq_types::{LEASE_MAX, LEASE_MIN, RETRY_DELAY_MAX};

/// Byte units and their multipliers.
const UNITS: [(&str, u64); 5] = [("", 1), ("B", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)];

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
    if text == "none" {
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
    if text == "none" {
        return Ok(Switch::Off);
    }
    let failures = parse_integer(text, &(1..=BREAKER_FAILURES_MAX));
    failures.map(Switch::On).map_err(|problem| format!("{problem}, or `none` for no circuit breaker"))
}

/// Parses a duration such as `30s`, `5m`, `1h 30m` or `500ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    // To `humantime`, `5M` is five months.
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err(
            "M could mean minutes or months; give m for minutes, or a number of days, such as 30d".to_owned()
        );
    }
    let duration = humantime::parse_duration(text).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => "the duration is too long".to_owned(),
        _ if text.trim_start().starts_with('-') => "it must not be negative".to_owned(),
        _ => "give a number and a unit, such as 500ms, 30s, 5m, 1h or 7d".to_owned(),
    })?;
    // Protobuf allows nanoseconds, but the server would round them to milliseconds.
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err("give whole milliseconds; smaller units are not supported".to_owned());
    }
    Ok(duration)
}

/// Parses a time to wait. Scripts compute it from a clock, so a negative one means no wait.
pub(super) fn wait(text: &str) -> Result<Duration, String> {
    match text.strip_prefix('-') {
        Some(elapsed) => duration(elapsed).map(|_| Duration::ZERO),
        None => duration(text),
    }
}

/// Parses a time in RFC 3339, such as `2027-03-01T09:00:00+01:00`. One without a time zone is refused.
pub(super) fn time(text: &str) -> Result<SystemTime, String> {
    // `humantime` reads only UTC.
    let parse = || {
        if text.ends_with('Z') {
            return humantime::parse_rfc3339(text).ok();
        }
        let (local, zone) = text.split_at_checked(text.len().checked_sub("+00:00".len())?)?;
        let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
        let (sign, offset) = zone.split_at_checked(1)?;
        // Parse the `HH:MM` offset as a time on 1970-01-01, so that it equals the time since the epoch.
        let offset = humantime::parse_rfc3339(&format!("1970-01-01T{offset}:00Z")).ok()?;
        let offset = offset.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        match sign {
            "+" => local.checked_sub(offset),
            "-" => local.checked_add(offset),
            _ => None,
        }
    };
    parse().ok_or_else(|| {
        "give a date, a time and a time zone, such as 2027-03-01T09:00:00Z or 2027-03-01T09:00:00+01:00"
            .to_owned()
    })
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

/// Parses a size such as `1000`, `64KiB` or `16 MiB`.
pub(super) fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let unit = UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()));
    match (number.parse::<u64>(), unit) {
        (Ok(number), Some((_, multiplier))) => {
            number.checked_mul(*multiplier).ok_or_else(|| "the size is too large".to_owned())
        }
        (Err(_), Some(_)) if !number.is_empty() => Err("the size is too large".to_owned()),
        _ => Err("give bytes, or a number and a unit: 1000, 64KiB, 16MiB or 2GiB".to_owned()),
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
        Some(("admin", "")) => return Err("give `admin` without a colon".to_owned()),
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
    let permission = match permission {
        "publish" => Permission::Publish,
        "consume" => Permission::Consume,
        "manage" => Permission::Manage,
        "admin" => Permission::Admin,
        _ => {
            return Err(
                "give admin, or publish, consume or manage, optionally followed by `:NAME` or `:PREFIX*`"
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
    fn bytes_have_units() {
        for (text, expected) in [("0", 0), ("1000", 1000), ("7B", 7), ("64KiB", 65_536), ("2 gib", 2 << 30)] {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for (bad, expected) in [
            ("1MB", "16MiB"),
            ("-1", "16MiB"),
            ("KiB", "16MiB"),
            ("1.5MiB", "16MiB"),
            ("18446744073709551616", "too large"),
            ("18446744073709551615KiB", "too large"),
        ] {
            assert!(bytes(bad).unwrap_err().contains(expected), "{bad}: {:?}", bytes(bad));
        }
    }

    #[test]
    fn an_invalid_duration_is_rejected_with_the_reason() {
        assert_eq!(duration("1h 30m"), Ok(Duration::from_secs(5400)));
        for (bad, expected) in [
            ("30", "such as 500ms"),
            ("99999999999999999999h", "too long"),
            ("-1s", "negative"),
            ("1h 5M", "minutes or months"),
            ("100us", "whole milliseconds"),
            ("1ms 1ns", "whole milliseconds"),
        ] {
            assert!(duration(bad).unwrap_err().contains(expected), "{bad}: {:?}", duration(bad));
        }
    }

    #[test]
    fn a_negative_wait_is_none_and_what_the_server_would_clamp_is_rejected() {
        assert_eq!(wait("-2ms"), Ok(Duration::ZERO));
        assert_eq!(nack_delay("-1h"), Ok(Duration::ZERO));
        assert!(wait("--json").is_err());
        assert!(nack_delay("30d").is_ok() && nack_delay("31d").is_err());
        assert!(lease_extension("12h").is_ok() && lease_extension("13h").is_err());
    }

    #[test]
    fn a_time_needs_a_time_zone() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_453_200);
        for text in ["2026-11-23T17:00:00Z", "2026-11-23T22:30:00+05:30", "2026-11-23T09:00:00.000-08:00"] {
            assert_eq!(time(text), Ok(expected), "{text}");
        }
        for bad in ["2026-11-23T17:00:00", "2026-11-23", "2026-11-23T17:00:00+25:00", "", "€€€€€€€x"]
        {
            assert!(time(bad).is_err(), "{bad}");
        }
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
