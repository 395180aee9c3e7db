//! Schedules the runs and chooses their message counts.
//!
//! Only one system runs at a time, and every run follows an unmeasured warm-up. No run is discarded: a
//! failure is recorded with its reason.

use std::fs::File;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use crate::case::{Case, GROUPS};
use crate::figures::Figures;
use crate::outcome::Outcome;
use crate::server::Server;
use crate::settings::{Nodes, Settings};
use crate::system::System;
use crate::tables::title;

/// The warm-up, as a fraction of `--seconds`.
const WARM_UP: f64 = 0.125;
/// The initial estimate of a system's throughput, in messages per second.
const FIRST_GUESS: f64 = 1000.0;
/// After this many failures in a case, a system is not tried again.
const ERRORS_MAX: usize = 2;

/// The requested rows, in page order and still without runs.
pub fn plan(settings: &Settings) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for &nodes in Nodes::value_variants() {
        for &case in Case::value_variants() {
            let systems =
                System::value_variants().iter().filter(|&&system| settings.asks_for(system, nodes, case));
            outcomes.extend(systems.map(|&system| Outcome {
                system,
                nodes,
                case,
                runs: vec![],
                errors: vec![],
            }));
        }
    }
    outcomes
}

/// Adds one run to every row. Even rounds take the systems in reverse, so none is always first.
pub async fn round(settings: &Settings, round: u32, outcomes: &mut [Outcome]) {
    let mut systems = System::value_variants().to_vec();
    if round.is_multiple_of(2) {
        systems.reverse();
    }
    for &nodes in Nodes::value_variants() {
        for cases in GROUPS {
            for &system in &systems {
                let mut rows: Vec<_> = outcomes
                    .iter_mut()
                    .filter(|row| row.system == system && row.nodes == nodes && cases.contains(&row.case))
                    .filter(|row| row.errors.len() < ERRORS_MAX)
                    .collect();
                rows.sort_by_key(|row| cases.iter().position(|&case| case == row.case));
                if let Err(error) = turn(settings, &mut rows).await {
                    let error = format!("{error:#}").replace(['\n', '|'], " ");
                    eprintln!("{}: {error}", system.name());
                    rows.iter_mut().for_each(|row| row.errors.push(error.clone()));
                }
            }
        }
    }
}

/// Starts one system and runs `rows` on it. After an error, `rows` holds those that got no run.
async fn turn(settings: &Settings, rows: &mut Vec<&mut Outcome>) -> Result<()> {
    let Some(first) = rows.first() else { return Ok(()) };
    let directory = tempfile::Builder::new().prefix("bbq-peers-").tempdir_in(settings.directory());
    let directory = directory.context("no room for a data directory; name another with --dir")?;
    let server = Server::start(first.system, first.nodes, settings, directory.path()).await?;
    // Otherwise this system's fsyncs pay for deleting the last one's data.
    rustix::fs::syncfs(File::open(directory.path())?)?;
    while let Some(row) = rows.first() {
        let figures = run(settings, &server, row).await?;
        eprintln!("{} | {}: {figures}", title(settings, row), row.system.name());
        rows.remove(0).runs.push(figures);
    }
    server.end().await
}

async fn run(settings: &Settings, server: &Server, row: &Outcome) -> Result<Figures> {
    let load = async |per_s: f64, seconds: f64| {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rough count")]
        let messages = ((per_s * seconds) as u64).max(settings.producers.into());
        server.measure(&row.case.workload(settings, messages), settings.run_max()).await
    };
    let warm_up = settings.seconds * WARM_UP;
    if row.case == Case::Paced {
        load(settings.rate.into(), warm_up).await?;
        return load(settings.rate.into(), settings.paced_seconds).await;
    }
    if let Some(speed) = row.speed() {
        load(speed.median, warm_up).await?;
        return load(speed.median, settings.seconds).await;
    }
    // `bbq bench` takes a count, not a time. So the first round finds each speed with growing warm-ups.
    let mut guess = FIRST_GUESS;
    loop {
        let per_s = load(guess, warm_up * 2.0).await?.timing.per_s;
        if per_s < guess * 2.0 {
            return load(per_s, settings.seconds).await;
        }
        guess = per_s;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn every_case_is_in_one_group() {
        for case in Case::value_variants() {
            assert_eq!(GROUPS.iter().filter(|group| group.contains(case)).count(), 1);
        }
    }

    #[test]
    fn all_adds_the_other_cases() {
        let rows = |flags: &str| plan(&Settings::parse_from(flags.split(' '))).len();
        assert_eq!(rows("peers --only postgres"), 2);
        assert_eq!(rows("peers --only postgres --all"), 5);
    }
}
