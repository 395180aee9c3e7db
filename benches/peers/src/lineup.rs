//! Schedules the runs.
//!
//! Only one system runs at a time, and every run follows an unmeasured warm-up. No run is discarded: a
//! failure is recorded with its reason.

use std::fs::File;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;

use crate::case::{Case, GROUPS, Workload};
use crate::figures::Figures;
use crate::outcome::Outcome;
use crate::server::Server;
use crate::settings::Settings;
use crate::system::{Nodes, System};
use crate::tables::title;

const WARM_UP: Duration = Duration::from_millis(500);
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
                    for row in rows {
                        row.errors.push(error.clone());
                    }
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
    let workload = settings.workload(row.case);
    server.measure(&Workload { duration: WARM_UP, backlog: 0, ..workload }).await?;
    server.measure(&workload).await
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
        assert_eq!(rows("peers --servers . --only postgres"), 2);
        assert_eq!(rows("peers --servers . --only postgres --all"), 4);
    }
}
