//! The times of a cron expression in a time zone, or of an interval such as `@every 90m`.
//!
//! `croner` parses and searches, and `jiff` supplies the IANA database. The database is compiled in, so every
//! node has the same one, and a container needs no zone files.

use bbq_types::{Millis, WallTime};
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, Weekday};
use jiff::civil::{Date, date};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Span, SpanRelativeTo, Timestamp, ZonedDateTime};

/// The most missed times that are counted for one outage.
pub(super) const MISSED_COUNT_MAX: u64 = 100;
const INTERVAL_KEYWORD: &str = "@every";
const INTERVAL_MAX: Millis = Millis::seconds(365 * 24 * 60 * 60);

/// A parsed cron expression or interval, with its time zone.
pub struct Timetable {
    times: Times,
    zone: TimeZone,
}

enum Times {
    Cron(Box<Cron>),
    /// The multiples of this interval since the Unix epoch. They need no state, so a restart cannot shift them.
    Interval(Millis),
}

/// Why a [`Timetable`] cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimetableError {
    #[error(
        "{expression:?} is not a valid cron expression ({problem}); give minute (0-59), hour (0-23), day of \
         month (1-31), month (1-12) and day of week (0-7), as in \"0 3 * * *\", or an interval, as in \"@every 90m\""
    )]
    Cron { expression: String, problem: String },
    #[error(
        "{0:?} is not a valid interval; give whole seconds from 1s to 365d, in the units d, h, m and s, as in \
         \"@every 1h30m\""
    )]
    Interval(String),
    #[error("{0:?} matches no date; check the day and the month")]
    NoDate(String),
    #[error("{expression:?} has two meanings: {problem}")]
    Ambiguous { expression: String, problem: &'static str },
    #[error(
        "{0:?} has no summer time, unlike most places that use the name; give a place, such as \
         America/New_York, America/Denver or America/Phoenix"
    )]
    AmbiguousZone(String),
    #[error("{0:?} is not a known time zone; use an IANA name, such as Europe/Berlin or UTC")]
    Zone(String),
}

impl Timetable {
    /// # Errors
    /// If `expression` is malformed, has two meanings or matches no date, or `time_zone` is unknown or
    /// ambiguous.
    pub fn parse(expression: &str, time_zone: &str) -> Result<Self, TimetableError> {
        let times = match interval_text(expression) {
            Some(text) => {
                let interval =
                    parse_interval(text).ok_or_else(|| TimetableError::Interval(expression.to_owned()))?;
                Times::Interval(interval)
            }
            None => Times::Cron(Box::new(parse_cron(expression)?)),
        };
        if ["EST", "MST"].iter().any(|name| name.eq_ignore_ascii_case(time_zone)) {
            return Err(TimetableError::AmbiguousZone(time_zone.to_owned()));
        }
        let zone = TimeZoneDatabase::bundled().get(time_zone).ok().filter(|zone| zone.iana_name().is_some());
        Ok(Self { times, zone: zone.ok_or_else(|| TimetableError::Zone(time_zone.to_owned()))? })
    }

    /// Whether `expression` is meant as an interval.
    pub(super) fn is_interval(expression: &str) -> bool {
        interval_text(expression).is_some()
    }

    /// `at` on the zone's clock, truncated to seconds.
    fn zoned(&self, at: WallTime) -> Option<ZonedDateTime> {
        let at = Timestamp::from_second(i64::try_from(at.0 / 1000).ok()?).ok()?;
        Some(at.to_zoned_datetime(self.zone.clone()))
    }

    /// The first time after `due` that is not before `cutoff`, and the number of times from `due` up to it.
    pub(super) fn advance(&self, due: WallTime, cutoff: WallTime) -> (Option<WallTime>, u64) {
        let mut next = self.next_after(due);
        let mut passed = 1;
        while let Some(missed) = next.filter(|&next| next < cutoff) {
            passed += 1;
            next = self.next_after(if passed < MISSED_COUNT_MAX { missed } else { WallTime(cutoff.0 - 1) });
        }
        (next, passed)
    }

    /// The first time after `after`. `None` beyond the range of the calendar.
    #[must_use]
    pub fn next_after(&self, after: WallTime) -> Option<WallTime> {
        let zoned = self.zoned(after)?;
        match &self.times {
            Times::Cron(cron) => {
                let next = cron.find_next_occurrence(&zoned, false).ok()?;
                u64::try_from(next.timestamp().as_millisecond())
                    .ok()
                    .map(WallTime)
                    .filter(|&next| next > after)
            }
            Times::Interval(Millis(interval)) => Some(WallTime((after.0 / interval + 1) * interval)),
        }
    }

    /// Formats `at` in RFC 3339, with the zone's offset.
    #[must_use]
    pub fn format_local(&self, at: WallTime) -> String {
        self.zoned(at).map_or_default(|at| at.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string())
    }
}

/// The text after `@every`, if `expression` starts with that keyword in any case.
fn interval_text(expression: &str) -> Option<&str> {
    let (keyword, text) = expression.trim().split_at_checked(INTERVAL_KEYWORD.len())?;
    keyword.eq_ignore_ascii_case(INTERVAL_KEYWORD).then(|| text.trim_start())
}

/// Parses durations as Go prints them (`1h30m0s`), as Java does (`PT1H30M`), and with days. Months and years have
/// no fixed length, and fail.
fn parse_interval(text: &str) -> Option<Millis> {
    let duration = text.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    let interval = Millis(u64::try_from(duration.as_millis()).ok()?);
    let is_valid = duration.subsec_nanos() == 0 && (Millis::seconds(1)..=INTERVAL_MAX).contains(&interval);
    is_valid.then_some(interval)
}

fn parse_cron(expression: &str) -> Result<Cron, TimetableError> {
    let mut fields: Vec<_> = expression.split_whitespace().collect();
    // Quartz has a seventh field for the year.
    if fields.len() == 7 && fields.last() == Some(&"*") {
        fields.pop();
    }
    let text = fields.join(" ");
    let parse = |rule| {
        let parser = CronParser::builder().seconds(Seconds::Optional).year(Year::Disallowed);
        parser.sloppy_ranges(true).fixed_time_rule(rule).build().parse(&text).map_err(|error| {
            let problem = error.to_string().trim_end_matches('.').to_owned();
            TimetableError::Cron { expression: expression.to_owned(), problem }
        })
    };
    if let Some(problem) = find_oversized_step(&fields) {
        return Err(TimetableError::Cron { expression: expression.to_owned(), problem });
    }
    // A schedule that names hours must neither lose a time to a change of the clock, nor run it twice.
    let mut cron = parse(FixedTimeRule::All)?;
    if (0..24).all(|hour| cron.pattern.hour_match(hour).unwrap_or(false)) {
        cron = parse(FixedTimeRule::SingleValue)?;
    }
    if let Some(problem) = find_ambiguity(&fields) {
        return Err(TimetableError::Ambiguous { expression: expression.to_owned(), problem });
    }
    if !matches_any_date(&cron) {
        return Err(TimetableError::NoDate(expression.to_owned()));
    }
    Ok(cron)
}

/// Whether some day matches. For the 30th of February, `croner` would search three thousand years.
fn matches_any_date(cron: &Cron) -> bool {
    let is_match = |date: Date| {
        let [month, day, weekday] = [date.month(), date.day(), date.weekday().to_sunday_zero_offset()]
            .map(|number| u32::from(number.unsigned_abs()));
        cron.pattern.day_match(date.year().into(), month, day, Weekday::from_days_from_sunday(weekday))
    };
    let months =
        (1..=12_i8).filter(|month| cron.pattern.month_match(month.unsigned_abs().into()).unwrap_or(false));
    // Every kind of year, by its first weekday and its length, occurs within 28 years.
    let firsts = months.flat_map(|month| (2001..=2028).map(move |year| date(year, month, 1)));
    let mut days = firsts
        .flat_map(|first| (1..=first.days_in_month()).map(move |day| date(first.year(), first.month(), day)));
    days.any(|day| is_match(day).unwrap_or(false))
}

/// Describes day fields that the dialects of cron read differently.
fn find_ambiguity(fields: &[&str]) -> Option<&'static str> {
    let &[.., day, _, weekday] = fields else { return None };
    let is_restricted = |field| !matches!(field, "*" | "?");
    if is_restricted(day) && is_restricted(weekday) && !weekday.starts_with('+') {
        return Some(
            "it restricts the day of month and the day of week. If both must match, put + before the day of \
             week, as in \"0 3 1-7 * +MON\"; if either is enough, create two schedules",
        );
    }
    // A number after `#` or `/` is not a day.
    let has_number = |item: &str| {
        item.split(['#', '/']).next().is_some_and(|days| days.contains(|it: char| it.is_ascii_digit()))
    };
    (day == "?" && weekday.split(',').any(has_number)).then_some(
        "the ? comes from Quartz, where day 1 is Sunday, but in cron it is Monday; name the days, as \
         in MON-FRI",
    )
}

/// Describes a step that exceeds its field. `croner` accepts `*/90` as minutes, and fires every 60.
fn find_oversized_step(fields: &[&str]) -> Option<String> {
    const FIELDS_FROM_LAST: [(&str, u32); 6] = [
        ("day of week", 7),
        ("month", 12),
        ("day of month", 31),
        ("hour", 24),
        ("minute", 60),
        ("second", 60),
    ];
    fields.iter().rev().zip(FIELDS_FROM_LAST).find_map(|(field, (name, values))| {
        let mut steps = field.split(',').filter_map(|part| part.split_once('/')?.1.parse::<u32>().ok());
        let step = steps.find(|&step| step > values)?;
        Some(format!("a step starts again with each cycle of its field, so the {name}'s can be {values} at most, not {step}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(expression: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
        let timetable = Timetable::parse(expression, zone).unwrap();
        let after = WallTime(after.parse::<Timestamp>().unwrap().as_millisecond().try_into().unwrap());
        let times = std::iter::successors(timetable.next_after(after), |&at| timetable.next_after(at));
        times.take(count).map(|at| timetable.format_local(at)).collect()
    }

    #[test]
    fn an_interval_counts_from_the_unix_epoch() {
        let expected = ["2027-01-04T01:30:00+00:00", "2027-01-04T03:00:00+00:00"];
        for expression in ["@every 90m", "@every 1h30m0s", " @EVERY  1.5h ", "@every PT1H30M", "@every 5400s"]
        {
            for after in ["2027-01-04T00:00:00Z", "2027-01-04T01:29:59.999Z"] {
                assert_eq!(times(expression, "UTC", after, 2), expected, "{expression} after {after}");
            }
        }
        // The epoch was a Thursday.
        assert_eq!(times("@every 7d", "UTC", "2027-01-04T00:00:00Z", 1), ["2027-01-07T00:00:00+00:00"]);
    }

    #[test]
    fn an_interval_keeps_its_length_through_a_change_of_the_clock() {
        let expected = ["2027-03-28T01:00:00+01:00", "2027-03-29T02:00:00+02:00"];
        assert_eq!(times("@every 24h", "Europe/Berlin", "2027-03-27T12:00:00Z", 2), expected);
    }

    #[test]
    fn an_interval_must_be_whole_seconds_from_a_second_to_a_year() {
        for text in
            ["", "90", "0s", "-5m", "5m ago", "500ms", "1.5s", "366d", "1mo", "1y", "9999999999999h", "é"]
        {
            let expression = format!("@every {text}");
            assert_eq!(
                Timetable::parse(&expression, "UTC").err(),
                Some(TimetableError::Interval(expression))
            );
        }
        for expression in ["@every 1s", "@every 365d"] {
            let timetable = Timetable::parse(expression, "UTC").unwrap();
            assert_eq!(timetable.next_after(WallTime(u64::MAX)), None);
        }
    }

    #[test]
    fn a_time_that_summer_time_skips_fires_at_the_change() {
        for expression in ["30 2 * * *", "*/15 2 * * *"] {
            let times = times(expression, "Europe/Berlin", "2027-03-27T12:00:00Z", 2);
            assert_eq!(times[0], "2027-03-28T03:00:00+02:00");
            assert!(times[1].starts_with("2027-03-29T02:"), "{times:?}");
        }
    }

    #[test]
    fn a_time_that_the_end_of_summer_time_repeats_fires_once() {
        let expected = ["2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"];
        assert_eq!(times("30 2 * * *", "Europe/Berlin", "2027-10-30T12:00:00Z", 2), expected);
        assert_eq!(times("30 2 * * *", "Europe/Berlin", "2027-10-31T01:10:00Z", 1), expected[1..]);
    }

    #[test]
    fn an_hourly_schedule_fires_every_hour_through_both_changes() {
        let autumn = ["2027-10-31T02:30:00+02:00", "2027-10-31T02:30:00+01:00", "2027-10-31T03:30:00+01:00"];
        assert_eq!(times("30 * * * *", "Europe/Berlin", "2027-10-31T00:00:00Z", 3), autumn);
        let spring = ["2027-03-28T01:30:00+01:00", "2027-03-28T03:30:00+02:00"];
        assert_eq!(times("30 * * * *", "Europe/Berlin", "2027-03-28T00:00:00Z", 2), spring);
    }

    #[test]
    fn the_next_time_is_strictly_later_and_on_a_whole_second() {
        assert_eq!(times("* * * * * *", "UTC", "2027-01-01T00:00:00.999Z", 1), ["2027-01-01T00:00:01+00:00"]);
        assert_eq!(times("@daily", "UTC", "2027-01-01T00:00:00Z", 1), ["2027-01-02T00:00:00+00:00"]);
    }

    #[test]
    fn an_expression_without_a_date_is_an_error_but_a_rare_one_is_not() {
        for expression in ["0 0 30 2 *", "0 0 31 4,6,9,11 *", "0 0 1 * +1#5"] {
            assert!(matches!(Timetable::parse(expression, "UTC"), Err(TimetableError::NoDate(_))));
        }
        assert_eq!(times("0 0 * 2 1#5", "UTC", "2027-01-01T00:00:00Z", 1), ["2044-02-29T00:00:00+00:00"]);
    }

    #[test]
    fn what_dialects_read_differently_is_refused() {
        for expression in ["0 3 1-7 * MON", "0 3 */2 * 1", "0 0 3 13 * 5", "0 0 3 ? * 2-6", "0 0 3 ? * 6#3 *"]
        {
            let error = Timetable::parse(expression, "UTC").err();
            assert!(matches!(error, Some(TimetableError::Ambiguous { .. })), "{expression}: {error:?}");
        }
        assert!(matches!(Timetable::parse("@daily", "est"), Err(TimetableError::AmbiguousZone(_))));
    }

    #[test]
    fn each_clear_spelling_of_the_first_monday_is_accepted() {
        for expression in ["0 3 1-7 * +MON", "0 3 * * 1#1", "0 0 3 ? * MON#1", "0 0 3 ? * mon#1 *"] {
            let times = times(expression, "UTC", "2027-01-01T00:00:00Z", 2);
            assert_eq!(times, ["2027-01-04T03:00:00+00:00", "2027-02-01T03:00:00+00:00"], "{expression}");
        }
    }

    #[test]
    fn malformed_expressions_and_unknown_zones_are_errors() {
        for expression in [
            "",
            "61 * * * *",
            "* * * *",
            "*/0 * * * *",
            "*/90 * * * *",
            "0 0 1,2/48 * * *",
            "0 0 0 * * * 2030",
            "@reboot",
            "é * * * *",
        ] {
            assert!(
                matches!(Timetable::parse(expression, "UTC"), Err(TimetableError::Cron { .. })),
                "{expression}"
            );
        }
        for zone in ["Berlin", "+02:00", "Etc/Unknown", "../etc/passwd"] {
            assert!(matches!(Timetable::parse("@daily", zone), Err(TimetableError::Zone(_))), "{zone}");
        }
    }
}
