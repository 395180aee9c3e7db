//! The tables: one for each case and number of nodes.
//!
//! Rows have a fixed order, whatever the results. Ratios compare medians with plaintext Redis on one node in
//! the same case.

use std::fmt::Write as _;

use crate::case::Case;
use crate::figures::Figures;
use crate::numbers::{grouped, ms, rounded};
use crate::outcome::{Outcome, find};
use crate::settings::Settings;
use crate::system::{Nodes, System};

struct Column {
    head: &'static str,
    figure: fn(&Figures) -> f64,
    shown: fn(f64) -> String,
}

const SPEED: Column = Column { head: "messages a second", figure: |run| run.timing.per_s, shown: rounded };
const P50: Column = Column { head: "p50, ms", figure: |run| run.timing.p50_us, shown: ms };
const P99: Column = Column { head: "p99, ms", figure: |run| run.timing.p99_us, shown: ms };
const CONFIRM_P50: Column =
    Column { head: "confirm p50, ms", figure: |run| run.timing.confirm_p50_us, shown: ms };
const CONFIRM_P99: Column =
    Column { head: "confirm p99, ms", figure: |run| run.timing.confirm_p99_us, shown: ms };
const CPU: Column =
    Column { head: "server CPU per message, µs", figure: |run| run.server_cpu_us, shown: rounded };

/// The figures of [`Case::Backlog`].
const ENDURANCE: [Column; 7] = [
    SPEED,
    Column { head: "in the slowest 10 s", figure: |run| run.timing.slowest(10), shown: rounded },
    Column { head: "in the slowest second", figure: |run| run.timing.slowest(1), shown: rounded },
    Column {
        head: "longest publish, ms",
        figure: |run| run.timing.longest_publish.as_secs_f64() * 1e6,
        shown: ms,
    },
    CPU,
    Column { head: "peak memory, MiB", figure: |run| run.server_peak_mib, shown: rounded },
    Column { head: "filling the backlog, s", figure: |run| run.fill_time.as_secs_f64(), shown: rounded },
];

/// All tables with their headings.
pub fn all(settings: &Settings, outcomes: &[Outcome]) -> String {
    let mut text = String::new();
    for rows in outcomes.chunk_by(|a, b| (a.nodes, a.case) == (b.nodes, b.case)) {
        let Some(first) = rows.first() else { continue };
        if first.case == Case::Backlog {
            text += &endurance(settings, first, rows);
            continue;
        }
        let columns: &[Column] = match first.case {
            Case::Paced => &[P50, P99, CONFIRM_P50, CONFIRM_P99, CPU],
            Case::Awaited | Case::Single => &[SPEED, CONFIRM_P50, CONFIRM_P99, CPU],
            Case::Batches | Case::Small | Case::Large | Case::Backlog => &[SPEED, CPU],
        };
        let redis = find(outcomes, System::Redis, Nodes::One, first.case);
        let ratio = match first.nodes {
            Nodes::One => "× Redis",
            Nodes::Three => "× one Redis",
        };
        _ = write!(text, "### {}\n\n| |", title(settings, first));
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

/// The table of [`Case::Backlog`]. It has many figures and few systems, so each system is a column.
fn endurance(settings: &Settings, first: &Outcome, rows: &[Outcome]) -> String {
    let names: Vec<_> = rows.iter().map(|row| row.system.name()).collect();
    let mut text = format!("### {}\n\n| | {} |\n", title(settings, first), names.join(" | "));
    _ = writeln!(text, "|---|{}", "---:|".repeat(rows.len()));
    for column in ENDURANCE {
        let cells: Vec<_> = rows.iter().map(|row| column.cell(row)).collect();
        _ = writeln!(text, "| {} | {} |", column.head, cells.join(" | "));
    }
    text + "\n"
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
        #[expect(clippy::cast_precision_loss, reason = "figures for people")]
        Case::Backlog => {
            &format!("1 KiB in batches, full load on a backlog of {}", grouped(settings.backlog as f64))
        }
    };
    match row.nodes {
        Nodes::One => case.to_owned(),
        Nodes::Three => format!("Three nodes: {case}"),
    }
}

impl Column {
    /// The median of the runs.
    fn cell(&self, row: &Outcome) -> String {
        match row.spread(self.figure) {
            Some(spread) => (self.shown)(spread.median),
            None => "not measured".to_owned(),
        }
    }

    /// The figure, and its ratio to that of Redis.
    fn cells(&self, row: &Outcome, redis: Option<&Outcome>) -> String {
        let both = row.spread(self.figure).zip(redis.and_then(|redis| redis.spread(self.figure)));
        let ratio = both.map_or_else(|| "-".to_owned(), |(own, redis)| rounded(own.median / redis.median));
        format!("{} | {ratio}", self.cell(row))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::figures::Timing;

    fn tables(case: Case, rows: &[(System, &[f64])]) -> String {
        let run =
            |&per_s: &f64| Figures { timing: Timing { per_s, ..Timing::default() }, ..Figures::default() };
        let rows = rows.iter().map(|&(system, speeds)| Outcome {
            system,
            nodes: Nodes::One,
            case,
            runs: speeds.iter().map(run).collect(),
            errors: vec![],
        });
        all(&Settings::parse_from(["peers", "--servers", "."]), &rows.collect::<Vec<_>>())
    }

    #[test]
    fn a_slower_row_shows_its_median_and_ratio() {
        let text =
            tables(Case::Small, &[(System::BbqPlain, &[900.0, 400.0, 500.0]), (System::Redis, &[1000.0])]);
        assert!(text.contains("| BBQ, HTTP/2 | 500 | 0.50 |"), "{text}");
    }

    #[test]
    fn a_missed_rate_and_a_missing_system_are_marked() {
        let text = tables(Case::Paced, &[(System::BbqPlain, &[600.0]), (System::Redis, &[])]);
        assert!(text.contains("reached only 600 a second"), "{text}");
        assert!(text.contains("| Redis Streams | not measured |"), "{text}");
    }
}
