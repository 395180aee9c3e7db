//! Writes the report page: the results, the machine, and how to reproduce them.
//!
//! For a system that was not measured in this run, the page gives only the reason.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use crate::case::Case;
use crate::machine::Machine;
use crate::numbers::{grouped, ms};
use crate::outcome::Outcome;
use crate::provenance::Build;
use crate::run::LEAD_MAX;
use crate::settings::{Settings, command, fsync_delay_ms};
use crate::system::{Nodes, System};
use crate::{chart, tables, timeline};

/// The fraction of CPU that other programs may use before the page warns. Kernel threads alone reach this
/// much while a server writes at full speed.
const OTHERS_MAX: f64 = 0.15;

/// Writes the page and its chart with the results after `rounds` rounds.
pub fn write(
    settings: &Settings,
    machine: &Machine,
    build: Option<&Build>,
    rounds: u32,
    outcomes: &[Outcome],
) -> Result<()> {
    let (heading, description, chart) = if outcomes.iter().all(|outcome| outcome.case == Case::Backlog) {
        ("Servers on a backlog", "Messages a second over time", timeline::draw(settings, outcomes))
    } else {
        ("Servers side by side", "The first table as bars", chart::draw(settings, outcomes))
    };
    let chart_path = settings.out.with_extension("svg");
    let chart_name = chart_path.file_name().context("--out names no file")?.display();
    let page = [
        format!("# {heading}, for {} s\n\n", settings.seconds),
        head(machine, build, rounds, outcomes),
        simulated(settings),
        disturbed(outcomes),
        format!("![{description}]({chart_name})\n\n"),
        tables::all(settings, outcomes),
        failures(settings, outcomes),
        method(settings, outcomes),
        versions(settings, outcomes),
        machine_of(machine),
    ];
    for (path, content) in [(&settings.out, page.concat()), (&chart_path, chart)] {
        std::fs::write(path, content).with_context(|| format!("{} can't be written", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

fn head(machine: &Machine, build: Option<&Build>, rounds: u32, outcomes: &[Outcome]) -> String {
    let built = build.map_or_else(String::new, |Build { commit, command }| {
        format!(" BBQ was built with `{command}` from commit `{commit:.12}`.")
    });
    let figures = match rounds {
        1 => "Each figure is from one run, so small differences mean nothing.".to_owned(),
        _ => {
            let ranges = outcomes.iter().filter_map(Outcome::speed).map(|speed| speed.high / speed.low - 1.0);
            format!(
                "Each figure is the median of {rounds} alternating runs. The rates of one row differed by up to {:.0} %.",
                ranges.fold(0.0, f64::max) * 100.0
            )
        }
    };
    format!(
        "`{}` wrote this page on {}.{built} Run it to get the figures for your machine.\n\n\
         {figures}\n\
         Connections are plaintext unless the name says TLS. \
         Servers fsync before they confirm, unless the name says \"not durable\". \
         Servers and clients share {} cores, and a loopback with an MTU of {} bytes.\n\n",
        command(std::env::args().skip(1)),
        machine.date,
        machine.cores,
        machine.mtu,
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
    if text.is_empty() { text } else { format!("## Failed runs\n\n{text}\n") }
}

fn method(settings: &Settings, outcomes: &[Outcome]) -> String {
    let Settings { producers, consumers, window, seconds, .. } = settings;
    let calls = settings.calls_in_flight();
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    let lead = grouped(LEAD_MAX as f64);
    let has = |case| outcomes.iter().any(|outcome| outcome.case == case);
    let mut text = format!(
        "## How we measure\n\n\
         - **Load.** {producers} producers and {consumers} consumers use one queue, each over its own loopback connection. \
         Each holds up to {window} unconfirmed or unacked messages. Every publish is confirmed and every message acked. \
         Producers wait when they are {lead} messages ahead, so a figure is a rate that both sides keep up.\n\
         - **Runs** take {seconds} s, after a warm-up. Systems take turns, on new data directories in each \
         round. Afterwards, the queue must hold exactly the messages that were not received.\n\
         - **Messages a second** count from the first publish to the last ack that the server confirms.\n\
         - **Bodies** are an 8-byte time stamp, then random bytes cut from a pool of 4 MiB at varying offsets. \
         **Batches** hold up to 1 MiB, or less where the settings below say so.\n\
         - **Server CPU** is the user and system time of all processes of all nodes. Kernel threads are not included.\n\
         - **Clients** are in [benches/peers](../../benches/peers), all in Rust and with one driver. \
         A slow client lowers its server's figures.\n"
    );
    if has(Case::Backlog) {
        text += "- **The backlog** is published first. Consumers wait whenever the queue is down to it, so it keeps its \
            size, and every message that they receive has waited behind it. **Peak memory** is the resident memory of \
            the server's lasting processes, without the page cache.\n";
    }
    if has(Case::Awaited) {
        _ = writeln!(
            text,
            "- **Awaited publishes** pass one message to the client library, {calls} at a time per producer: \
             BBQ's client lets them share requests, and Redis's pipelines them."
        );
    }
    if has(Case::Single) {
        text += "- **Single requests** keep BBQ's client from sharing, so they show what one request costs. \
            Consumers still read and ack in batches.\n";
    }
    if has(Case::Paced) {
        text += "- **At a fixed rate** the producers take turns, so messages come evenly. \
            **p50 and p99** are the time from sending a message to its arrival at a consumer.\n";
    }
    if has(Case::Paced) || has(Case::Awaited) || has(Case::Single) {
        text += "- **Confirm** is the time from the start of a publish to its confirmation.\n";
    }
    if outcomes.iter().any(|outcome| outcome.nodes == Nodes::Three) {
        text += "- **Three nodes** each keep every message, and clients connect to the leader. The nodes share the cores \
            and the disk, so the figures show what replication costs. BBQ always uses TLS between nodes; the others \
            use plaintext here.\n";
    }
    text + "\n`make bench-peers PEERS=--help` lists the other flags.\n\n"
}

fn versions(settings: &Settings, outcomes: &[Outcome]) -> String {
    let mut text = "## Versions and settings\n\n| | version | settings |\n|---|---|---|\n".to_owned();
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

fn machine_of(machine: &Machine) -> String {
    let Machine { processor, cores, memory_gib, kernel, file_system, .. } = machine;
    format!(
        "The machine: {processor}, {cores} cores, {memory_gib:.0} GiB, Linux {kernel}, {file_system}. \
         Appending 4 KiB with an fdatasync takes {} ms (median).\n",
        ms(machine.fsync_us),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_on_the_page_has_no_paths() {
        let arguments = "--bbq /a --rounds 7 --dir=/b".split(' ').map(str::to_owned);
        assert_eq!(command(arguments), "make bench-peers PEERS='--rounds 7'");
    }
}
