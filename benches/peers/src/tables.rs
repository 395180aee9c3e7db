//! The tables: one for each case and number of nodes.
//!
//! Rows have a fixed order, whatever the results. Ratios compare medians with plaintext Redis on one node in
//! the same case.

use std::fmt::Write as _;

use crate::case::Case;
use crate::figures::{Figures, Spread};
use crate::outcome::{Outcome, find};
use crate::report::{grouped, ms, rounded};
use crate::settings::{Nodes, Settings};
use crate::system::System;

struct Column {
    head: &'static str,
    figure: fn(&Figures) -> f64,
    shown: fn(f64) -> String,
}

const SPEED: Column = Column { head: "messages a second", figure: |run| run.timing.per_s, shown: rounded };
const P50: Column = Column { head: "p50, ms", figure: |run| run.timing.p50_us, shown: ms };
const P99: Column = Column { head: "p99, ms", figure: |run| run.timing.p99_us, shown: ms };
const CPU: Column =
    Column { head: "server CPU per message, µs", figure: |run| run.server_cpu_us, shown: rounded };

/// All tables with their headings.
pub fn all(settings: &Settings, outcomes: &[Outcome]) -> String {
    let mut text = String::new();
    for rows in outcomes.chunk_by(|a, b| (a.nodes, a.case) == (b.nodes, b.case)) {
        let Some(first) = rows.first() else { continue };
        let columns: &[Column] = if first.case == Case::Paced { &[P50, P99, CPU] } else { &[SPEED, CPU] };
        let redis = find(outcomes, System::Redis, Nodes::One, first.case);
        let ratio = match first.nodes {
            Nodes::One => "× Redis",
            Nodes::Three => "× one Redis",
        };
        _ = write!(text, "## {}\n\n| |", title(settings, first));
        for column in columns {
            _ = write!(text, " {} | {ratio} |", column.head);
        }
        _ = writeln!(text, "\n|---|{}", "---:|---:|".repeat(columns.len()));
        for row in rows {
            _ = write!(text, "| {}", row.system.name());
            if let Some(speed) = row.speed()
                && row.case == Case::Paced
                && !row.keeps_up(settings.rate)
            {
                _ = write!(text, " (**reached only {} a second**)", rounded(speed.median));
            }
            let cells: Vec<_> = columns.iter().map(|column| column.cells(row, redis)).collect();
            _ = writeln!(text, " | {} |", cells.join(" | "));
        }
        text.push('\n');
    }
    text
}

/// The heading of the table that has `row`.
pub fn title(settings: &Settings, row: &Outcome) -> String {
    let case = match row.case {
        Case::Batches => "1 KiB in batches, full load",
        Case::Paced => &format!("1 KiB, {} messages a second", grouped(settings.rate.into())),
        Case::Small => "64 B in batches, full load",
        Case::Large => "64 KiB in batches, full load",
        Case::Awaited => "1 KiB in awaited publishes, full load",
        Case::Single => "1 KiB in single requests, full load",
    };
    match row.nodes {
        Nodes::One => case.to_owned(),
        Nodes::Three => format!("Three nodes: {case}"),
    }
}

impl Column {
    /// The median with its range, and the ratio.
    fn cells(&self, row: &Outcome, redis: Option<&Outcome>) -> String {
        let Some(Spread { median, low, high }) = row.spread(self.figure) else {
            return "not measured | -".to_owned();
        };
        let redis = redis.and_then(|redis| redis.spread(self.figure));
        let ratio = redis.map_or_else(|| "-".to_owned(), |redis| rounded(median / redis.median));
        let [median, low, high] = [median, low, high].map(self.shown);
        format!("**{median}** ({low}–{high}) | {ratio}")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::figures::Timing;

    fn tables(case: Case, rows: &[(System, &[f64])]) -> String {
        let run = |&per_s: &f64| Figures {
            timing: Timing { per_s, p50_us: 1.0, p99_us: 1.0 },
            server_cpu_us: 1.0,
            others: 0.0,
        };
        let rows = rows.iter().map(|&(system, speeds)| Outcome {
            system,
            nodes: Nodes::One,
            case,
            runs: speeds.iter().map(run).collect(),
            errors: vec![],
        });
        all(&Settings::parse_from(["peers"]), &rows.collect::<Vec<_>>())
    }

    #[test]
    fn a_slower_row_shows_its_median_range_and_ratio() {
        let text =
            tables(Case::Small, &[(System::BbqPlain, &[900.0, 400.0, 500.0]), (System::Redis, &[1000.0])]);
        assert!(text.contains("| BBQ, HTTP/2 | **500** (400–900) | 0.50 |"), "{text}");
    }

    #[test]
    fn a_missed_rate_and_a_missing_system_are_marked() {
        let text = tables(Case::Paced, &[(System::BbqPlain, &[600.0]), (System::Redis, &[])]);
        assert!(text.contains("reached only 600 a second"), "{text}");
        assert!(text.contains("| Redis Streams | not measured |"), "{text}");
    }
}
