//! [`Failure`]: the nack that a handler's error leads to, and its text for the log and for the nack.
//!
//! The first line is `Type: message: cause: cause`. A stack follows if the error has one, as `anyhow`'s
//! have if `RUST_BACKTRACE` is set. The nack gets the application's frames, innermost first, and only both
//! ends of a deep stack, because the server keeps 1 KiB. The log gets everything.

use std::error::Error as StdError;
use std::path::Path;

use crate::failure::{Action, Unhandled, causes};
use crate::message::truncate;
use crate::receipts::REASON_BYTES_MAX;
use crate::{HandlerError, Nack, Panic, Permanent, RetryAfter, panic, warnings};

/// How much of a message goes into a nack if causes or frames have to fit behind it, in bytes.
const MESSAGE_BYTES_MAX: usize = 512;

/// The prefixes of frames that say nothing about the application.
const RUNTIME_FRAMES: [&str; 9] = [
    "std::",
    "core::",
    "alloc::",
    "anyhow::",
    "futures_util::",
    "tokio::",
    "bbq_client::",
    "__rust",
    "rust_begin_unwind",
];

/// How a handler failed.
pub(crate) struct Failure {
    pub(crate) nack: Nack,
    pub(crate) report: Report,
}

impl Failure {
    /// Reads a handler's error. Its methods are the application's code, so each may panic.
    pub(crate) fn of(error: &HandlerError) -> Self {
        let error = error.as_ref();
        let action = panic::catch(|| causes(error).find_map(<dyn StdError>::downcast_ref::<Action>).copied());
        let report = panic::catch(|| Report::of(error)).unwrap_or_else(|_| Report::unprintable());
        let nack = match action.ok().flatten() {
            Some(Action::DeadLetter) => Nack::dead_letter(report.reason()),
            Some(Action::RetryAfter(delay)) => Nack { reason: report.reason(), ..Nack::after(delay) },
            Some(Action::Snooze(delay)) => {
                let problem = || {
                    Some(causes(error).find_map(<dyn StdError>::downcast_ref::<Unhandled>)?.problem.clone())
                };
                Nack {
                    reason: panic::catch(problem).ok().flatten().unwrap_or_default(),
                    ..Nack::snooze(delay)
                }
            }
            None => Nack { reason: report.reason(), ..Nack::new() },
        };
        Self { nack, report }
    }
}

/// The description of one failure.
pub(crate) struct Report {
    /// The messages of the error and its causes, each on one line. The first begins with the error's type.
    messages: Vec<String>,
    backtrace: String,
}

impl Report {
    /// Describes `error`. This runs the application's `Display` and `Debug`, so it may panic.
    pub(crate) fn of(error: &(dyn StdError + 'static)) -> Self {
        let mut messages: Vec<String> = Vec::new();
        for cause in causes(error).filter(|cause| !cause.is::<Action>()) {
            let message = cause.to_string().lines().map(str::trim).collect::<Vec<_>>().join(" ");
            // Many errors repeat their cause in their own message.
            if !messages.iter().any(|earlier| earlier.contains(&message)) {
                messages.push(message);
            }
        }
        let debug = format!("{error:?}");
        if let Some(first) = messages.first_mut() {
            match type_name(error, &debug) {
                name if first.is_empty() => name.unwrap_or("an error without a message").clone_into(first),
                Some(name) if !first.starts_with(name) => *first = format!("{name}: {first}"),
                Some(_) | None => {}
            }
        }
        let backtrace = debug.rsplit_once("Stack backtrace:\n").map(|(_, backtrace)| backtrace);
        // A message that quotes a body can contain that heading too. The lines of frames are indented.
        let frames = backtrace.unwrap_or_default().lines().filter(|line| line.starts_with(' '));
        Self { messages, backtrace: frames.map(warnings::escape).collect::<Vec<_>>().join("\n") }
    }

    /// The report of an error that [`Report::of`] cannot describe.
    pub(crate) fn unprintable() -> Self {
        let message = "the handler's error panicked while it was formatted".to_owned();
        Self { messages: vec![message], backtrace: String::new() }
    }

    /// The first line.
    pub(crate) fn summary(&self) -> String {
        self.messages.join(": ")
    }

    /// The whole backtrace, if the error has one.
    pub(crate) fn stack(&self) -> Option<&str> {
        Some(self.backtrace.trim_end()).filter(|stack| !stack.is_empty())
    }

    /// The reason of the nack.
    pub(crate) fn reason(&self) -> String {
        let frames = application_frames(&self.backtrace).into_iter();
        let trace: Vec<_> = frames.map(|frame| format!("\n  at {frame}")).collect();
        match &self.messages[..] {
            [message] if trace.is_empty() => message.clone(),
            messages => {
                let line = messages.iter().map(|message| cut(message)).collect::<Vec<_>>().join(": ");
                if trace.is_empty() { line } else { with_frames(cut(&line), &trace) }
            }
        }
    }
}

/// Appends `frames`, and drops those in the middle that do not fit a reason. The innermost frames show what
/// failed, and the outermost are the handler's own.
fn with_frames(summary: &str, frames: &[String]) -> String {
    let keeping = |kept: usize| {
        let inner = &frames[..kept / 2];
        let outer = &frames[frames.len() - kept.div_ceil(2)..];
        let gap = if kept < frames.len() { "\n  ..." } else { "" };
        format!("{summary}{}{gap}{}", inner.concat(), outer.concat())
    };
    let fitting = (1..=frames.len()).map(keeping).take_while(|reason| reason.len() <= REASON_BYTES_MAX);
    fitting.last().unwrap_or_else(|| keeping(1))
}

fn cut(message: &str) -> &str {
    truncate(message, MESSAGE_BYTES_MAX)
}

/// The error's type. A boxed error has forgotten it, but a derived `Debug` begins with the name of the struct
/// or variant. Strings have none, and neither do the wrappers that only choose the nack.
fn type_name<'a>(error: &(dyn StdError + 'static), debug: &'a str) -> Option<&'a str> {
    if error.is::<Permanent>() || error.is::<RetryAfter>() || error.is::<Panic>() {
        return None;
    }
    if error.is::<std::io::Error>() {
        return Some("io::Error");
    }
    let end = debug.find(|character: char| !character.is_alphanumeric()).unwrap_or(debug.len());
    let (name, rest) = debug.split_at(end);
    let is_derived = rest.is_empty() || rest.starts_with('(') || rest.starts_with(" {");
    (is_derived && name.starts_with(char::is_uppercase)).then_some(name)
}

/// The application's frames in a printed `Backtrace`, innermost first.
fn application_frames(backtrace: &str) -> Vec<String> {
    let mut frames: Vec<Frame<'_>> = Vec::new();
    for line in backtrace.lines().map(str::trim) {
        if let (Some(place), Some(frame)) = (line.strip_prefix("at "), frames.last_mut()) {
            frame.place = Some(place);
        } else if let Some((_number, function)) = line.split_once(": ") {
            frames.push(Frame { function, place: None });
        }
    }
    frames
        .into_iter()
        .skip_while(Frame::is_runtime)
        // Below this frame are only the worker and the executor.
        .take_while(|frame| !frame.catches_panics())
        .filter(|frame| !frame.is_runtime())
        .map(|frame| frame.describe())
        .collect()
}

struct Frame<'a> {
    function: &'a str,
    /// `FILE:LINE:COLUMN`, if the program has debug information.
    place: Option<&'a str>,
}

impl Frame<'_> {
    /// In an optimised build a function may have no module path, so its file counts too.
    fn is_runtime(&self) -> bool {
        let function = self.function.trim_start_matches('<');
        RUNTIME_FRAMES.iter().any(|prefix| function.starts_with(prefix))
            || self.place.is_some_and(|place| place.starts_with("/rustc/"))
            || self.client_file().is_some()
    }

    fn catches_panics(&self) -> bool {
        self.function.starts_with("bbq_client::panic::")
            || self.client_file().is_some_and(|file| file.starts_with("panic.rs:"))
    }

    /// `NAME:LINE:COLUMN`, if the frame's file is in the directory of this file.
    fn client_file(&self) -> Option<&str> {
        let place = Path::new(self.place?);
        let is_ours = std::path::absolute(place).ok()?.parent()?.ends_with(Path::new(file!()).parent()?);
        if is_ours { place.file_name()?.to_str() } else { None }
    }

    /// `FUNCTION (FILE:LINE:COLUMN)`, without closures and type arguments, which could fill the nack.
    fn describe(&self) -> String {
        let is_qualified = self.function.starts_with('<');
        let name =
            self.function.split_once('<').filter(|_| !is_qualified).map_or(self.function, |(name, _)| name);
        let name = name.split_once("::{").map_or(name, |(name, _)| name).trim_end_matches(':');
        self.place.map_or_else(|| name.to_owned(), |place| format!("{name} ({place})"))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use anyhow::Context as _;

    use super::*;

    fn nack_for(error: impl Into<HandlerError>) -> Nack {
        let nack = Failure::of(&error.into()).nack;
        // `anyhow` adds frames if RUST_BACKTRACE is set.
        Nack { reason: nack.reason.lines().next().unwrap_or_default().to_owned(), ..nack }
    }

    #[test]
    fn a_wrapped_failure_still_decides_the_nack() {
        let permanent = || Permanent::new("it is empty");
        let dead_letter_nack = Nack::dead_letter("it is empty");
        assert_eq!(nack_for(permanent()), dead_letter_nack);
        assert_eq!(nack_for(anyhow::Error::from(permanent())), dead_letter_nack);
        let wrapped = Err::<(), _>(permanent()).context("job 7").unwrap_err();
        assert_eq!(nack_for(wrapped), Nack::dead_letter("job 7: it is empty"));
        let retry_after = RetryAfter::new(Duration::from_secs(5), "busy");
        assert_eq!(
            nack_for(anyhow::Error::from(retry_after)),
            Nack { reason: "busy".into(), ..Nack::after(Duration::from_secs(5)) }
        );
    }

    #[test]
    fn only_a_snooze_for_another_worker_has_a_reason() {
        let delay = Duration::from_secs(5);
        assert_eq!(nack_for(crate::Snooze::new(delay)), Nack::snooze(delay));
        let unhandled = Unhandled { problem: "unknown kind".into(), source: crate::Snooze::new(delay) };
        assert_eq!(nack_for(unhandled), Nack { reason: "unknown kind".into(), ..Nack::snooze(delay) });
    }

    #[test]
    fn any_error_becomes_a_one_line_reason() {
        assert_eq!(nack_for("no\n  luck"), Nack { reason: "no luck".into(), ..Nack::new() });
        let io = std::io::Error::other(Permanent::new("deep inside"));
        assert!(nack_for(io).dead_letter);
    }

    fn reason(error: impl Into<HandlerError>) -> String {
        Report::of(error.into().as_ref()).reason()
    }

    #[derive(Debug, thiserror::Error)]
    #[error("{0}")]
    struct Import(String, #[source] std::num::ParseIntError);

    #[test]
    fn the_first_line_has_the_type_the_message_and_the_causes() {
        let cause = || "x".parse::<u8>().unwrap_err();
        assert_eq!(reason("no\n  luck"), "no luck");
        assert_eq!(reason(""), "an error without a message");
        assert_eq!(reason(std::io::Error::other("full")), "io::Error: full");
        assert_eq!(reason(Import("row 7".into(), cause())), "Import: row 7: invalid digit found in string");
        let long = reason(Import("ä".repeat(2000), cause()));
        assert!(long.len() < 1024 && long.ends_with("ä: invalid digit found in string"), "{long}");
    }

    #[test]
    fn frames_without_module_paths_end_at_the_handler() {
        let client = Path::new("/").join(file!()).with_file_name("panic.rs");
        let backtrace = format!(
            "   0: price
             at /shop/src/panic.rs:7:5
   1: catch<shop::Error>
             at {}:28:5
   2: block_on
             at /crates/tokio/src/runtime.rs:363:18",
            client.display()
        );
        assert_eq!(application_frames(&backtrace), ["price (/shop/src/panic.rs:7:5)"]);
    }

    #[test]
    fn the_nack_has_only_the_frames_of_the_application() {
        let backtrace = "   0: anyhow::error::<impl anyhow::Error>::msg
             at ./src/error.rs:1:1
   1: core::panicking::panic_fmt
   2: shop::price::<shop::Euro>
             at /shop/src/shop.rs:7:5
   3: <F as core::future::IntoFuture>::into_future
             at /rustc/1/library/core/src/future.rs:2:2
   4: shop::order::{{closure}}
   5: {async_block#0}<shop::Error>
             at ./src/handler.rs:50:25
   6: bbq_client::panic::catch
   7: shop::main";
        let messages = vec!["x".repeat(600)];
        let report = Report { messages, backtrace: backtrace.to_owned() };
        let trace = "\n  at shop::price (/shop/src/shop.rs:7:5)\n  at shop::order";
        assert_eq!(report.reason(), "x".repeat(512) + trace);
        assert!(report.summary().starts_with(&"x".repeat(600)) && report.stack() == Some(backtrace));
    }
}
