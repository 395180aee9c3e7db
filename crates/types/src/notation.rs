//! How people write durations, times and sizes: one grammar each, for flags, settings and `bbq apply`.
//!
//! Every error gives an example of a valid value. A spelling with two common meanings is refused.

use std::time::{Duration, SystemTime};

use bytesize::ByteSize;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp, ZonedDateTime};

/// A year is 365.25 days and a month 30.44, as durations are printed. A setting thus means the same on every date.
const YEAR: SignedDuration = SignedDuration::from_secs(31_557_600);
const MONTH: SignedDuration = SignedDuration::from_secs(2_630_016);

/// Parses a duration such as `500ms`, `1h 30m`, `7days` or, in ISO 8601, `PT30S`.
///
/// # Errors
/// If it is no duration, is negative, or has parts of a millisecond.
pub fn duration(text: &str) -> Result<Duration, String> {
    signed_duration(text)?.try_into().map_err(|_| "it must not be negative".to_owned())
}

/// Parses a time to wait. Scripts compute it from a clock, so a negative one means no wait.
///
/// # Errors
/// If it is no duration, or has parts of a millisecond.
pub fn wait(text: &str) -> Result<Duration, String> {
    Ok(signed_duration(text)?.try_into().unwrap_or_default())
}

fn signed_duration(text: &str) -> Result<SignedDuration, String> {
    // Zero is the same in every unit.
    if text.trim() == "0" {
        return Ok(SignedDuration::ZERO);
    }
    if text.as_bytes().array_windows().any(|&[comma, next]| comma == b',' && next.is_ascii_digit()) {
        return Err("a comma could mark thousands or a fraction; give 1500s or 1.5s".to_owned());
    }
    let invalid = |_| {
        "give numbers with units, the largest first, such as 500ms, 30s, 5m, 1.5h, 1d 12h or PT30S; only whole days, and less than 10000y".to_owned()
    };
    let span: Span = text.trim().parse().map_err(invalid)?;
    let calendar = YEAR * i32::from(span.get_years()) + MONTH * span.get_months();
    let rest = span.years(0).months(0).to_duration(SpanRelativeTo::days_are_24_hours()).map_err(invalid)?;
    // Protobuf allows nanoseconds, but the server would round them to milliseconds.
    if rest.subsec_nanos() % 1_000_000 != 0 {
        return Err("give whole milliseconds; smaller units are not supported".to_owned());
    }
    Ok(calendar + rest)
}

/// Parses a time in RFC 3339 or ISO 8601, such as `2027-03-01T09:00:00Z` or `2027-03-01 09:00+01:00`.
///
/// # Errors
/// If it is no time, has no zone, or names a zone that has another offset.
pub fn time(text: &str) -> Result<SystemTime, String> {
    // `date`, git and Ruby print a space before the zone.
    let text = text.trim().replace(" +", "+").replace(" -", "-").replace(" UTC", "Z");
    // A `Timestamp` would ignore a named zone, even if that contradicts the offset.
    let time = if text.contains('[') {
        text.parse().map(|zoned: ZonedDateTime| zoned.timestamp())
    } else {
        text.parse::<Timestamp>()
    };
    time.ok().and_then(|time| time.try_into().ok()).ok_or_else(|| {
        "give a date, a time and its offset from UTC, such as 2027-03-01T09:00:00Z or 2027-03-01T09:00:00+01:00"
            .to_owned()
    })
}

/// Parses a size such as `1000`, `64MB` or `1.5 GiB`. A kB is 1,000 bytes, and a KiB 1,024.
///
/// # Errors
/// If it is no size, or does not fit into 64 bits.
pub fn size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if let Ok(bytes) = text.parse() {
        return Ok(bytes);
    }
    // The parser would read `1.000`, which is a thousand in many countries, as one byte.
    let is_fraction_of_bytes =
        text.contains('.') && text.trim_end_matches(['B', 'b', ' ']).parse::<f64>().is_ok();
    match text.parse() {
        Ok(ByteSize(u64::MAX)) => Err("the size is too large".to_owned()),
        Ok(ByteSize(bytes)) if !is_fraction_of_bytes => Ok(bytes),
        Ok(_) | Err(_) => {
            Err("give whole bytes, or a number and a unit: 1000, 64kB, 16MiB or 1.5GiB".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_units_or_is_in_iso_8601() {
        for (text, milliseconds) in [
            ("500ms", 500),
            ("0", 0),
            (" 1.5s\r\n", 1500),
            ("PT30S", 30_000),
            ("pt1m", 60_000),
            ("5 minutes", 300_000),
            ("1h 30m", 5_400_000),
            ("1 hour, 30 minutes", 5_400_000),
            ("01:30:00", 5_400_000),
            ("P1DT12H", 129_600_000),
            ("7days", 604_800_000),
            ("2w", 1_209_600_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
    }

    #[test]
    fn every_printed_duration_reads_back() {
        for milliseconds in (1..=26).map(|power| 3_u64.pow(power)) {
            let expected = Duration::from_millis(milliseconds);
            let text = humantime::format_duration(expected).to_string();
            assert_eq!(duration(&text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn an_invalid_duration_is_rejected_with_the_reason() {
        for (bad, expected) in [
            ("30", "such as 500ms"),
            ("", "such as 500ms"),
            ("99999999999999999999h", "such as 500ms"),
            ("5M", "such as 500ms"),
            ("1,000s", "thousands or a fraction"),
            ("-1s", "negative"),
            ("-1y", "negative"),
            ("100us", "whole milliseconds"),
            ("1ms 1ns", "whole milliseconds"),
        ] {
            assert!(duration(bad).unwrap_err().contains(expected), "{bad}: {:?}", duration(bad));
        }
        assert!(duration("19998y 239976mo 1043497w 7304484d 175307616h").is_ok(), "the largest of each unit");
        assert_eq!(wait("-2ms"), Ok(Duration::ZERO));
        assert!(wait("--json").is_err());
    }

    #[test]
    fn a_time_needs_a_time_zone() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(1_795_453_200);
        for text in [
            "2026-11-23T17:00:00Z",
            "2026-11-23t17:00:00z",
            "2026-11-23 18:00:00+01:00",
            "2026-11-23 18:00+01",
            "2026-11-23 09:00:00 -0800",
            "2026-11-23 17:00:00 UTC",
            "2026-11-23 18:00[Europe/Berlin]",
            "2026-11-23T22:30:00+0530",
            "2026-11-23T09:00:00.000-08:00",
            "2026-11-23T18:00:00+01:00[Europe/Berlin]",
        ] {
            assert_eq!(time(text), Ok(expected), "{text}");
        }
        for bad in [
            "2026-11-23T17:00:00",
            "2026-11-23",
            "2026-02-30T17:00:00Z",
            "11/23/2026",
            "2027-07-01T09:00+01:00[Europe/Berlin]",
            "2027-07-01T09:00Z[No/Such]",
            "",
            "€€€€€€€x",
        ] {
            assert!(time(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_size_has_decimal_or_binary_units() {
        for (text, expected) in [
            ("0", 0),
            ("1000", 1000),
            ("7B", 7),
            ("64KiB", 65_536),
            ("64MB", 64_000_000),
            ("1.5GiB", 3 << 29),
            ("2 gib", 2 << 30),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(size(text), Ok(expected), "{text}");
        }
        for (bad, expected) in [
            ("-1", "16MiB"),
            ("KiB", "16MiB"),
            ("1.000", "16MiB"),
            ("1.5 B", "16MiB"),
            ("1,5GiB", "16MiB"),
            ("18446744073709551616", "too large"),
            ("18446744073709551615KiB", "too large"),
        ] {
            assert!(size(bad).unwrap_err().contains(expected), "{bad}: {:?}", size(bad));
        }
    }
}
