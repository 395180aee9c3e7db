//! One table of scenarios about bad networks and about finding the server, run against the scripted worker
//! of every client. Each run has two network namespaces of its own ([`Network`]), and needs root.
//!
//! - `BBQ_NETWORK` selects scenarios: `all`, or beginnings of names such as `mtu,slow-up`. Without it, a few
//!   run that are short and do not depend on speed.
//! - `BBQ_NETWORK_TRANSPORTS` limits the transports, as in `h3,auto`; `BBQ_CLIENTS_ONLY` the clients.
//! - `BBQ_NETWORK_RTT_MS` is the link's round trip, 20 by default.
//! - `BBQ_ACCEPTANCE` also asserts the goals. Those scenarios then run alone, with up to three tries.
//!
//! Every scenario returns a time, which `--nocapture` shows.

mod link;
mod run;
mod scenarios;

use std::fmt::Write as _;
use std::time::Duration;

use bbq_harness::{env_number, is_acceptance};
use futures_util::stream::{self, StreamExt as _};

use self::run::Run;
use self::scenarios::{QUICK, SCENARIOS, Scenario};
use super::{Language, words_of};
use crate::namespaces::Network;

/// How many scenarios run at the same time. They spend most of their time waiting.
const CONCURRENCY: usize = 6;
/// How often a scenario may try to meet its goal. A client that waits for a timeout is slow every time.
const TRIES: usize = 3;

/// One scenario for one client on one transport.
#[derive(Clone, Copy)]
struct Case {
    scenario: &'static Scenario,
    language: &'static Language,
    transport: &'static str,
}

#[derive(Clone, Copy)]
enum Outcome {
    Passed(Duration),
    MissedGoal(Duration),
    Failed,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_copes_with_a_bad_network() {
    let (alone, together): (Vec<_>, Vec<_>) =
        chosen_cases().await.into_iter().partition(|case| case.goal().is_some());
    let mut outcomes = Vec::new();
    for (cases, concurrency) in [(together, CONCURRENCY), (alone, 1)] {
        let start = |case: Case| tokio::task::spawn_blocking(move || (case, case.run()));
        let finished: Vec<_> = stream::iter(cases).map(start).buffer_unordered(concurrency).collect().await;
        outcomes.extend(finished.into_iter().map(Result::unwrap));
    }
    let table = table(&outcomes);
    let has_passed = outcomes.iter().all(|(_, outcome)| matches!(outcome, Outcome::Passed(_)));
    assert!(has_passed, "the details are above:\n{table}");
    println!("\n{table}");
}

fn chosen_scenarios() -> Vec<&'static Scenario> {
    let Some(words) = words_of("BBQ_NETWORK") else {
        return QUICK.map(|name| SCENARIOS.iter().find(|scenario| scenario.name == name).unwrap()).into();
    };
    let selects = |word: &str, scenario: &Scenario| word == "all" || scenario.name.starts_with(word);
    for word in &words {
        let names: Vec<_> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        let is_known = SCENARIOS.iter().any(|scenario| selects(word, scenario));
        assert!(is_known, "BBQ_NETWORK: {word} is not `all`, and begins none of {names:?}");
    }
    SCENARIOS.iter().filter(|scenario| words.iter().any(|word| selects(word, scenario))).collect()
}

/// A client that has both transports can also choose between them.
fn transports_of(language: &Language) -> Vec<&'static str> {
    language.transports.iter().copied().chain(language.transports.contains(&"h3").then_some("auto")).collect()
}

async fn chosen_cases() -> Vec<Case> {
    let only = words_of("BBQ_NETWORK_TRANSPORTS");
    let mut cases = Vec::new();
    for scenario in chosen_scenarios() {
        for language in super::prepared().await {
            for transport in transports_of(language) {
                let is_chosen = only.as_ref().is_none_or(|only| only.iter().any(|word| word == transport));
                if is_chosen && scenario.transports.contains(&transport) {
                    cases.push(Case { scenario, language, transport });
                }
            }
        }
    }
    cases
}

impl Case {
    /// The goal, if it is to be asserted.
    fn goal(self) -> Option<Duration> {
        self.scenario.goal.filter(|_| is_acceptance())
    }

    /// Blocks. Only a missed goal is tried again, never a failure.
    fn run(self) -> Outcome {
        let mut best = Duration::MAX;
        for _ in 0..TRIES {
            let label = format!("{} {} {}", self.scenario.name, self.language.name, self.transport);
            let Ok(time) = self.run_once() else {
                println!("{label}: FAILED, with the details above");
                return Outcome::Failed;
            };
            println!("{label}: {:.2} s", time.as_secs_f64());
            if self.goal().is_none_or(|goal| time <= goal) {
                return Outcome::Passed(time);
            }
            best = best.min(time);
        }
        Outcome::MissedGoal(best)
    }

    fn run_once(self) -> std::thread::Result<Duration> {
        let round_trip = Duration::from_millis(env_number("BBQ_NETWORK_RTT_MS").unwrap_or(20));
        Network::run(async move |network: &Network| {
            network.shape(|shape| shape.delay = round_trip / 2);
            let run = Run::start(network, self.language, self.transport, self.scenario.nodes).await;
            (self.scenario.run)(run).await
        })
    }
}

/// A Markdown table of seconds, with a row per scenario and a column per client and transport.
fn table(outcomes: &[(Case, Outcome)]) -> String {
    let column_of = |case: &Case| format!("{} {}", case.language.name, case.transport);
    let columns: Vec<String> = super::LANGUAGES
        .iter()
        .flat_map(|language| transports_of(language).into_iter().map(|it| format!("{} {it}", language.name)))
        .filter(|column| outcomes.iter().any(|(case, _)| column_of(case) == *column))
        .collect();
    let mut table = format!("| seconds | goal | {} |\n", columns.join(" | "));
    _ = writeln!(table, "|---|---:|{}", "---:|".repeat(columns.len()));
    for scenario in SCENARIOS {
        let row: Vec<_> = outcomes.iter().filter(|(case, _)| case.scenario.name == scenario.name).collect();
        let cell = |column: &String| match row.iter().find(|(case, _)| column_of(case) == *column) {
            Some((_, Outcome::Passed(time))) => format!("{:.2}", time.as_secs_f64()),
            Some((_, Outcome::MissedGoal(time))) => format!("SLOW {:.2}", time.as_secs_f64()),
            Some((_, Outcome::Failed)) => "FAILED".to_owned(),
            None => String::new(),
        };
        if !row.is_empty() {
            let goal = scenario.goal.map_or_default(|goal| goal.as_secs_f64().to_string());
            let cells: Vec<_> = columns.iter().map(cell).collect();
            _ = writeln!(table, "| {} | {goal} | {} |", scenario.name, cells.join(" | "));
        }
    }
    table
}
