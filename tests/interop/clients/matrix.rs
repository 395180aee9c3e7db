//! Formats the conformance results as a Markdown table.

use std::fmt::Write as _;

use super::runner::Outcome;
use super::{LANGUAGES, Language, SCENARIOS, reason_to_omit};

/// One row per scenario, and one column per client and transport.
pub fn table(outcomes: &[Outcome]) -> String {
    let columns: Vec<(&Language, &str)> = LANGUAGES
        .iter()
        .flat_map(|language| language.transports.iter().map(move |transport| (language, *transport)))
        .collect();
    let mut table = String::from("| scenario |");
    for (client, transport) in &columns {
        let _ = write!(table, " {} {transport} |", client.name);
    }
    table.push_str("\n|---|");
    table.push_str(&"---|".repeat(columns.len()));
    table.push('\n');
    for (scenario, _) in SCENARIOS {
        let _ = write!(table, "| {scenario} |");
        for (client, transport) in &columns {
            let is_cell = |outcome: &&Outcome| {
                (outcome.client, outcome.transport, outcome.scenario) == (client.name, *transport, scenario)
            };
            let cell = match outcomes.iter().find(is_cell) {
                Some(Outcome { failure: None, .. }) => "passed",
                Some(Outcome { failure: Some(_), .. }) => "FAILED",
                None => reason_to_omit(client, transport, scenario).unwrap_or("not run"),
            };
            let _ = write!(table, " {cell} |");
        }
        table.push('\n');
    }
    table
}
