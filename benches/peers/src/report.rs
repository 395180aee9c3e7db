//! Writes the results: one line with the build and the machine, then the tables.
//!
//! A published run replaces one marked section of `docs/reference/performance.md`, whose method is written by
//! hand. For a system that was not measured in this run, the report gives only the reason.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use crate::case::Case;
use crate::machine::Machine;
use crate::numbers::{grouped, ms};
use crate::outcome::Outcome;
use crate::provenance::Build;
use crate::settings::{Settings, command, fsync_delay_ms};
use crate::system::System;
use crate::{chart, tables, timeline};

/// The fraction of CPU that other programs may use before the page warns. Kernel threads alone reach this
/// much while a server writes at full speed.
const OTHERS_MAX: f64 = 0.15;

/// Writes the report and its chart with the results after `rounds` rounds.
pub fn write(
    settings: &Settings,
    machine: &Machine,
    build: Option<&Build>,
    rounds: u32,
    outcomes: &[Outcome],
) -> Result<()> {
    let (section, description, chart) = if outcomes.iter().all(|outcome| outcome.case == Case::Backlog) {
        ("backlog", "Messages a second over time", timeline::draw(settings, outcomes))
    } else {
        ("servers", "The first table as bars", chart::draw(settings, outcomes))
    };
    let chart_link = if settings.is_published() {
        PathBuf::from(format!("../images/{section}.svg"))
    } else {
        Path::new(settings.out.file_name().context("--out names no file")?).with_extension("svg")
    };
    let report = [
        origin(settings, machine, build, rounds, outcomes),
        simulated(settings),
        disturbed(outcomes),
        format!("![{description}]({})\n\n", chart_link.display()),
        tables::all(settings, outcomes),
        failures(settings, outcomes),
        versions(settings, outcomes),
    ];
    let page = if settings.is_published() {
        let name = settings.out.display();
        let page = fs::read_to_string(&settings.out).with_context(|| format!("{name} can't be read"))?;
        replace_section(&page, section, &report.concat()).with_context(|| format!("{name} is unchanged"))?
    } else {
        report.concat()
    };
    let chart_path = settings.out.with_file_name(chart_link);
    for (path, content) in [(&settings.out, page), (&chart_path, chart)] {
        fs::write(path, content).with_context(|| format!("{} can't be written", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// Returns `page` with `content` between `<!-- generated:SECTION -->` and the next `<!-- end -->`.
fn replace_section(page: &str, section: &str, content: &str) -> Result<String> {
    const END: &str = "<!-- end -->\n";
    let begin = format!("<!-- generated:{section} -->\n");
    let missing = || format!("the page needs the line {}, and later {}", begin.trim_end(), END.trim_end());
    let (before, rest) = page.split_once(begin.as_str()).with_context(missing)?;
    let (_, after) = rest.split_once(END).with_context(missing)?;
    Ok([before, begin.as_str(), content, END, after].concat())
}

/// The line that names the command, the date, the build, the runs and the machine.
fn origin(
    settings: &Settings,
    machine: &Machine,
    build: Option<&Build>,
    rounds: u32,
    outcomes: &[Outcome],
) -> String {
    let built = match build {
        Some(Build { commit, command }) => format!("`{command}` at commit `{commit:.12}`"),
        None => "an unknown build".to_owned(),
    };
    let seconds = settings.seconds;
    let runs = if rounds == 1 {
        format!("One run of {seconds} s")
    } else {
        let ranges = outcomes.iter().filter_map(Outcome::speed).map(|speed| speed.high / speed.low - 1.0);
        let percent = ranges.fold(0.0, f64::max) * 100.0;
        format!("Medians of {rounds} runs of {seconds} s, whose rates differ by up to {percent:.0} %")
    };
    let Machine { processor, cores, memory_gib, kernel, file_system, date, .. } = machine;
    format!(
        "`{}` on {date}, with {built}. {runs}. {processor}, {cores} cores, {memory_gib:.0} GiB, \
         Linux {kernel}, {file_system}, fsync {} ms, MTU {}.\n\n",
        command(std::env::args().skip(1)),
        ms(machine.fsync_us),
        grouped(machine.mtu.into()),
    )
}

/// Says which delays were added.
fn simulated(settings: &Settings) -> String {
    let mut text = String::new();
    if let Some(delay) = fsync_delay_ms() {
        _ = writeln!(text, "**The disk is simulated**: each fsync of each server takes {delay} ms longer.\n");
    }
    if let Some(round_trip) = settings.node_round_trip {
        let delay = ms(round_trip.as_secs_f64() * 1e6);
        _ = writeln!(
            text,
            "**The network is simulated**: a proxy adds a round trip of {delay} ms between nodes.\n"
        );
    }
    text
}

/// A warning, if other programs used too much of the machine.
fn disturbed(outcomes: &[Outcome]) -> String {
    let runs = || outcomes.iter().flat_map(|outcome| &outcome.runs);
    let disturbed = runs().filter(|run| run.others > OTHERS_MAX).count();
    if disturbed == 0 {
        return String::new();
    }
    format!(
        "**The machine was not quiet**: in {disturbed} of {} runs, other programs and kernel threads used over {:.0} % \
         of it. Those runs are included.\n\n",
        runs().count(),
        OTHERS_MAX * 100.0
    )
}

fn failures(settings: &Settings, outcomes: &[Outcome]) -> String {
    let mut text = String::new();
    for outcome in outcomes {
        if let Some(error) = outcome.errors.last() {
            let name = outcome.system.name();
            let case = tables::title(settings, outcome);
            let measured = outcome.runs.len();
            let failed = outcome.errors.len();
            _ = writeln!(text, "- {name} ({case}): {measured} measured, {failed} failed: {error}");
        }
    }
    if text.is_empty() { text } else { format!("### Failed runs\n\n{text}\n") }
}

fn versions(settings: &Settings, outcomes: &[Outcome]) -> String {
    let mut text = "### Versions and settings\n\n| | version | settings |\n|---|---|---|\n".to_owned();
    for &system in System::value_variants() {
        if outcomes.iter().any(|outcome| outcome.system == system && !outcome.runs.is_empty()) {
            let version = settings.version(system).unwrap_or_else(|_| "unknown".to_owned());
            _ = writeln!(text, "| {} | {version} | {} |", system.name(), how(system));
        }
    }
    text + "\n"
}

fn how(system: System) -> &'static str {
    match system {
        System::BbqPlain => {
            "defaults and `plaintext.listen`; a SYNCED queue; one batch in flight per producer"
        }
        System::BbqHttp2 => "defaults; TLS 1.3 over TCP",
        System::BbqHttp3 => "defaults; TLS 1.3 in QUIC",
        System::Redis => {
            "`appendonly yes`, `appendfsync always`, `save \"\"`; XADD in pipelines of up to 64; XREADGROUP and \
             XACKDEL pipelined; `TCP_NODELAY`"
        }
        System::RedisTls => "as plaintext Redis, with `tls-port`; TLS 1.3, no client certificates",
        System::Nats => {
            "`sync_interval: always`; a work-queue stream in files; asynchronous publishes; one pull consumer with \
             explicit acks"
        }
        System::NatsDefault => {
            "as above, with the default `sync_interval`: a power cut loses up to two minutes of confirmed messages"
        }
        System::Rabbitmq => {
            "durable quorum queue, asynchronous publisher confirms, prefetch, acks with `multiple`"
        }
        System::Postgres => {
            "`synchronous_commit on`, `shared_buffers 512MB`, `max_wal_size 4GB`; up to 256 rows a statement, \
             leased by DELETE ... FOR UPDATE SKIP LOCKED in a transaction, acked by its commit; polled every 2 ms"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_on_the_page_has_no_paths() {
        let arguments = "--bbq /a --rounds 7 --dir=/b".split(' ').map(str::to_owned);
        assert_eq!(command(arguments), "make bench-peers PEERS='--rounds 7'");
    }

    #[test]
    fn only_the_named_section_is_replaced() {
        let page = |second: &str| {
            format!("<!-- generated:a -->\n1\n<!-- end -->\n<!-- generated:b -->\n{second}<!-- end -->\nz\n")
        };
        assert_eq!(replace_section(&page("old\n"), "b", "new\n").ok(), Some(page("new\n")));
        assert!(replace_section(&page("old\n"), "c", "new\n").is_err());
        assert!(replace_section("<!-- generated:a -->\nno end\n", "a", "new\n").is_err());
    }

    #[test]
    fn the_published_page_has_both_sections() {
        let page = include_str!("../../../docs/reference/performance.md");
        for section in ["servers", "backlog"] {
            assert!(replace_section(page, section, "").is_ok(), "{section}");
        }
    }
}
