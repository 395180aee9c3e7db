//! Logging to standard error: human-readable on a terminal, and JSON lines otherwise.
//!
//! Libraries' warnings about misbehaving clients are suppressed by default, so that one client cannot flood
//! the log.
//!
//! Invariants:
//! - Logging never blocks. If standard error is not being read, lines are dropped, warnings and errors last.
//! - A statement that a client can reach without a token writes a bounded number of lines per second, unless
//!   its level is `debug` or `trace`.
//! - `bbq_log_lines_lost_total` counts the lines that either rule drops.

use std::collections::HashMap;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;

use super::lines::{FlushGuard, LineQueue, Priority, Sink};

/// The `[log]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSettings {
    /// A level, or directives such as `info,bbq_store=debug`. Default: `info`. `debug` logs every call.
    pub level: String,
    /// `human`, `json`, or `auto`, the default, which is `human` on a terminal and `json` elsewhere.
    pub format: Format,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// `human` on a terminal, else `json`.
    #[default]
    Auto,
    Human,
    Json,
}

/// An error setting up logging.
#[derive(Debug, thiserror::Error)]
pub enum LogsError {
    #[error(
        "log.level is {level:?}: {reason}; use off, error, warn, info, debug or trace, or target=level, \
         joined by commas"
    )]
    Level { level: String, reason: String },
    #[error("a logger is already installed")]
    Installed,
    #[error("cannot start the thread that writes the log: {0}")]
    Thread(#[from] io::Error),
}

/// The modules that run before a call is authenticated. Libraries count as such too.
const EXPOSED_MODULES: [&str; 4] = ["bbq_transport", "bbq::middleware", "bbq_auth", "bbq_web"];
/// The maximum number of lines per second from one statement in those modules.
const EXPOSED_LINES_PER_SECOND_MAX: u32 = 10;
const LINES_LOST_METRIC: &str = "bbq_log_lines_lost_total";

/// Libraries that log a warning when a client misbehaves.
const NOISY_LIBRARIES: [&str; 4] = ["h2", "hyper", "quinn_proto", "rustls"];

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

impl Default for LogSettings {
    fn default() -> Self {
        Self { level: "info".to_owned(), format: Format::Auto }
    }
}

impl LogSettings {
    /// Validates `level`.
    pub fn check(&self) -> Result<(), LogsError> {
        self.filter().map(drop)
    }

    fn filter(&self) -> Result<Targets, LogsError> {
        let invalid_level = |reason: String| LogsError::Level { level: self.level.clone(), reason };
        let mut filter = Targets::new();
        for directive in self.level.split(',').map(str::trim) {
            let (module, level) =
                directive.split_once('=').map_or((None, directive), |(module, level)| (Some(module), level));
            let is_level = LEVELS.iter().any(|known| known.eq_ignore_ascii_case(level));
            let parsed = if is_level { level.parse::<LevelFilter>().ok() } else { None };
            let level = parsed.ok_or_else(|| invalid_level(format!("{level:?} is not a level")))?;
            filter = match module {
                None => filter.with_default(level),
                Some(module)
                    if !module.is_empty()
                        && module.chars().all(|c| c.is_alphanumeric() || "_:".contains(c)) =>
                {
                    filter.with_target(module, level)
                }
                Some(module) => return Err(invalid_level(format!("{module:?} is not the path of a module"))),
            };
        }
        // Keep the library warnings when debugging.
        let most_verbose = filter.iter().map(|(_, level)| level).chain(filter.default_level()).max();
        if !matches!(most_verbose, Some(LevelFilter::INFO | LevelFilter::WARN)) {
            return Ok(filter);
        }
        for library in NOISY_LIBRARIES {
            if filter.iter().all(|(module, _)| module != library) {
                filter = filter.with_target(library, LevelFilter::ERROR);
            }
        }
        Ok(filter)
    }

    fn resolved_format(&self) -> ResolvedFormat {
        match self.format {
            Format::Human => ResolvedFormat::Human,
            Format::Json => ResolvedFormat::Json,
            Format::Auto if io::stderr().is_terminal() => ResolvedFormat::Human,
            Format::Auto => ResolvedFormat::Json,
        }
    }
}

#[derive(Clone, Copy)]
enum ResolvedFormat {
    Human,
    Json,
}

/// Installs the global logger. Dropping the guard flushes the buffered lines.
pub fn install(settings: &LogSettings) -> Result<FlushGuard, LogsError> {
    let filter = settings.filter()?;
    let (queue, guard) = LineQueue::start("bbq-log", io::stderr())?;
    let writer = QueueWriter { queue, rates: StatementRates::default() };
    let subscriber = subscriber(filter, settings.resolved_format(), writer);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogsError::Installed)?;
    Ok(guard)
}

impl Sink for io::Stderr {
    fn write(&mut self, line: &[u8]) {
        _ = self.write_all(line);
    }
}

/// The start of the current second, and the number of lines in it, for each exposed statement.
#[derive(Default)]
struct StatementRates(Mutex<HashMap<Identifier, (Instant, u32)>>);

impl StatementRates {
    fn admit(&self, statement: Identifier, now: Instant) -> bool {
        let mut rates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, count) = rates.entry(statement).or_insert((now, 0));
        if now.duration_since(*since) >= Duration::from_secs(1) {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count <= EXPOSED_LINES_PER_SECOND_MAX
    }
}

struct QueueWriter {
    queue: LineQueue,
    rates: StatementRates,
}

/// Writes one line. It has no priority if the rate limit has suppressed it.
struct LineWriter<'a>(&'a LineQueue, Option<Priority>);

impl<'a> MakeWriter<'a> for QueueWriter {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter(&self.queue, Some(Priority::Normal))
    }

    fn make_writer_for(&'a self, statement: &Metadata<'_>) -> LineWriter<'a> {
        let target = statement.target();
        let is_exposed =
            !target.starts_with("bbq") || EXPOSED_MODULES.iter().any(|module| target.starts_with(module));
        let priority = match *statement.level() {
            Level::DEBUG | Level::TRACE => Some(Priority::Low),
            _ if is_exposed => {
                self.rates.admit(statement.callsite(), Instant::now()).then_some(Priority::Low)
            }
            Level::INFO => Some(Priority::Normal),
            _ => Some(Priority::High),
        };
        LineWriter(&self.queue, priority)
    }
}

impl io::Write for LineWriter<'_> {
    /// The subscriber passes each line in a single call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match self.1.map(|priority| self.0.push(priority, line)) {
            Some(true) => {}
            Some(false) => metrics::counter!(LINES_LOST_METRIC, "reason" => "slow").increment(1),
            None => metrics::counter!(LINES_LOST_METRIC, "reason" => "flood").increment(1),
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn subscriber<W>(
    filter: Targets,
    resolved_format: ResolvedFormat,
    writer: W,
) -> Box<dyn Subscriber + Send + Sync>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let builder = fmt::fmt().with_max_level(LevelFilter::TRACE).with_writer(writer);
    match resolved_format {
        ResolvedFormat::Human => {
            Box::new(builder.with_ansi(io::stderr().is_terminal()).finish().with(filter))
        }
        ResolvedFormat::Json => Box::new(
            builder.json().flatten_event(true).with_span_list(false).with_ansi(false).finish().with(filter),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn at_level(level: &str) -> LogSettings {
        LogSettings { level: level.to_owned(), format: Format::Json }
    }

    #[test]
    fn an_invalid_level_is_an_error() {
        for good in ["info", "WARN", "off", "info,bbq::server=debug", "bbq=trace, warn"] {
            at_level(good).check().expect(good);
        }
        for bad in ["", "infoo", "info,bbq::store", "bbq=loud", "info,", "[call]=debug", "=debug"] {
            let error = at_level(bad).check().expect_err(bad).to_string();
            assert!(error.starts_with("log.level"), "{error}");
        }
    }

    #[test]
    fn library_warnings_are_suppressed_unless_requested() {
        let directives = |level: &str| at_level(level).filter().expect(level).to_string();
        assert!(directives("info").contains("h2=error"));
        assert!(!directives("debug").contains("h2"));
        assert!(directives("info,h2=warn").contains("h2=warn"));
        assert!(!directives("off").contains("h2"));
    }

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Sink for Lines {
        fn write(&mut self, line: &[u8]) {
            self.0.lock().unwrap().extend(line);
        }
    }

    #[test]
    fn only_statements_that_unauthenticated_callers_can_reach_are_rate_limited() {
        let lines = Lines::default();
        let started = Instant::now();
        let (queue, guard) = LineQueue::start("test", lines.clone()).unwrap();
        let writer = QueueWriter { queue, rates: StatementRates::default() };
        let subscriber = subscriber(at_level("info").filter().unwrap(), ResolvedFormat::Json, writer);
        tracing::subscriber::with_default(subscriber, || {
            for _ in 0..500 {
                tracing::warn!(target: "bbq_transport::h2", "listener");
                tracing::error!(target: "rustls::conn", "library");
                tracing::info!(target: "bbq_broker", "change");
            }
        });
        drop(guard);
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let limit = u64::from(EXPOSED_LINES_PER_SECOND_MAX);
        for flood in ["listener", "library"] {
            let count = text.matches(flood).count() as u64;
            assert!((limit..=limit * (started.elapsed().as_secs() + 1)).contains(&count), "{flood}: {count}");
        }
        assert_eq!(text.matches("change").count(), 500);
    }

    fn logged(resolved_format: ResolvedFormat) -> String {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber =
            subscriber(at_level("info").filter().unwrap(), resolved_format, move || writer.clone());
        tracing::subscriber::with_default(subscriber, || {
            tracing::info_span!("call", peer = "192.0.2.1:5").in_scope(|| {
                tracing::info!(count = 3, "it happened");
                tracing::debug!("not this");
            });
        });
        let bytes = lines.0.lock().unwrap().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn the_json_format_has_one_object_per_line() {
        let text = logged(ResolvedFormat::Json);
        let lines = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let lines = lines.collect::<Vec<_>>();
        assert_eq!(lines.len(), 1, "{text}");
        assert_eq!(lines[0]["message"], "it happened");
        assert_eq!(lines[0]["count"], 3);
        assert_eq!(lines[0]["span"]["peer"], "192.0.2.1:5");
    }

    #[test]
    fn the_human_format_has_the_same_fields() {
        let text = logged(ResolvedFormat::Human);
        assert_eq!(text.lines().count(), 1, "{text}");
        for part in ["INFO", "it happened", "count=3", "192.0.2.1:5"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
