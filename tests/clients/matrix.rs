//! The matrix client x transport x scenario, as it is printed.

use std::fmt::Write as _;

use super::runner::Outcome;
use super::{LANGUAGES, Language, SCENARIOS, is_run};

/// The table: a row a scenario, a column for each client on each of its transports.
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
            let is_it = |outcome: &&Outcome| {
                (outcome.client, outcome.transport, outcome.scenario) == (client.name, *transport, scenario)
            };
            let cell = match outcomes.iter().find(is_it) {
                Some(Outcome { failure: None, .. }) => "passed",
                Some(Outcome { failure: Some(_), .. }) => "FAILED",
                None if is_run(scenario, transport) => "not run",
                None if client.transports.contains(&"h3") => "as h3",
                None => "no HTTP/3",
            };
            let _ = write!(table, " {cell} |");
        }
        table.push('\n');
    }
    table
}
