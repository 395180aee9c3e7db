//! One table of scenarios about the life cycle of a message, run against the worker of every client, the Ruby
//! example and `bbq subscribe --exec`: directly, behind nginx and behind Envoy.
//!
//! The scenarios are written once, here. Each language only provides a worker that the test steers. Leases
//! are long unless a scenario is about their end, so that nothing depends on how fast the machine is.
//!
//! At full size, each scenario runs on every route and transport, and directly also on three nodes. Otherwise
//! it runs on one node, over the client's first transport, on the routes that the table names.
//!
//! - `BBQ_LIFE_CYCLE` selects scenarios by the beginnings of their names, as in `outage,queues`.
//! - `BBQ_LIFE_CYCLE_ROUTES` runs them on these routes, of `direct,nginx,envoy`.
//! - `BBQ_CLIENTS_ONLY` selects workers, among them `ruby` and `exec`.

mod connections;
mod handlers;
mod outages;
mod run;
mod slots;
mod worker;

use std::fmt;
use std::panic::AssertUnwindSafe;

use bbq_harness::process::Process;
use bbq_harness::{Server, is_acceptance, scaled};
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use futures_util::stream::{self, StreamExt as _};
use rustix::process::Signal;
use tokio::time::Instant;

use self::run::Run;
use super::proxy::Kind;
use super::{EXEC, Language, RUBY, words_of};

/// How many scenarios run at the same time. They spend most of their time waiting.
const CONCURRENCY: usize = 6;

/// The proxy between a worker and its server, if there is one.
type Route = Option<Kind>;

const DIRECT: Route = None;
const NGINX: Route = Some(Kind::Nginx);
const ENVOY: Route = Some(Kind::Envoy);
const ROUTES: [(&str, Route); 3] = [("direct", DIRECT), ("nginx", NGINX), ("envoy", ENVOY)];

/// What a scenario needs that not every case has.
#[derive(Clone, Copy)]
enum Need {
    Proxy,
    NoProxy,
    Http2,
    /// A client library: several queues, prefetching or publishing. Ruby and `--exec` have none of these.
    Library,
    /// Handlers inside the worker's process. A command can neither ignore SIGKILL nor choose a delay.
    Handlers,
    /// A profile and variables that are read as by the clients. Ruby gets its address as an argument.
    Profile,
}

struct Scenario {
    name: &'static str,
    steps: for<'a> fn(&'a mut Run) -> LocalBoxFuture<'a, ()>,
    needs: &'static [Need],
    /// The routes of `make test-interop`.
    quick_routes: &'static [Route],
    /// The number of nodes, if only one will do.
    nodes: Option<usize>,
    /// The servers' settings, as `key=value`.
    settings: &'static [&'static str],
}

macro_rules! scenario {
    ($name:literal, $steps:path $(, $field:ident: $value:expr)*) => {
        Scenario {
            $($field: $value,)*
            ..Scenario {
                name: $name,
                steps: |run| $steps(run).boxed_local(),
                needs: &[],
                quick_routes: &[DIRECT],
                nodes: None,
                settings: &[],
            }
        }
    };
}

/// By default a session waits 3 s for a worker whose proxy has closed its stream.
const PATIENT_SESSIONS: &[&str] = &["broker.session_reconnect_ms=60000"];

/// The slowest come first.
static SCENARIOS: &[Scenario] = &[
    scenario!("crash", handlers::only_the_job_that_kills_its_worker_is_dead_lettered),
    scenario!("freeze", outages::a_frozen_worker_keeps_its_job),
    scenario!("outage-kill", outages::jobs_outlast_a_dead_server, quick_routes: &[DIRECT, NGINX]),
    scenario!("outage-pause", outages::jobs_outlast_a_silent_server),
    scenario!("outage-proxy", outages::jobs_outlast_a_dead_proxy,
        needs: &[Need::Proxy], quick_routes: &[NGINX]),
    scenario!("proxy-answers", connections::a_worker_outlasts_answers_of_its_proxy,
        needs: &[Need::Proxy], quick_routes: &[NGINX], settings: PATIENT_SESSIONS),
    scenario!("discovery", connections::only_discovery_leads_to_other_nodes,
        needs: &[Need::Profile], quick_routes: &[NGINX], nodes: Some(2)),
    scenario!("stubborn-all", slots::a_worker_without_a_free_slot_fails, needs: &[Need::Handlers]),
    scenario!("hang", handlers::processing_timeout_ends_a_hung_job),
    scenario!("defaults", handlers::default_settings_survive_an_outage_and_a_bad_job),
    scenario!("settle", handlers::every_outcome_of_a_handler_reaches_the_server),
    scenario!("settle-delay", handlers::a_handler_chooses_its_delay, needs: &[Need::Handlers]),
    scenario!("restart", outages::a_job_that_ends_during_a_restart_runs_once, quick_routes: &[NGINX]),
    scenario!("proxy-first-call", connections::a_new_worker_waits_for_a_server_but_not_for_a_route,
        needs: &[Need::Proxy], quick_routes: &[NGINX]),
    scenario!("proxy-goaway", connections::goaway_costs_no_call_and_no_job,
        needs: &[Need::Proxy], quick_routes: &[NGINX]),
    scenario!("reset", connections::a_job_survives_closed_connections, needs: &[Need::Http2]),
    scenario!("transport", connections::the_environment_chooses_the_transport,
        needs: &[Need::Profile, Need::NoProxy], nodes: Some(1)),
    scenario!("shutdown", handlers::a_shutdown_costs_no_attempt),
    scenario!("shutdown-grace", handlers::a_job_that_outlasts_the_grace_is_handed_back),
    scenario!("stubborn-one", slots::a_cancelled_handler_keeps_its_slot, needs: &[Need::Handlers]),
    scenario!("at-most-once", slots::an_at_most_once_worker_takes_only_what_it_starts),
    scenario!("at-most-once-order", slots::an_ordered_at_most_once_job_waits_for_the_one_before_it),
    scenario!("recall", slots::prefetched_jobs_go_to_an_idle_consumer, needs: &[Need::Library]),
    scenario!("queues-slots", slots::each_queue_fills_its_own_slots_and_no_more, needs: &[Need::Library]),
    scenario!("queues-crash", slots::a_crash_with_a_job_of_each_queue_blames_neither,
        needs: &[Need::Library]),
    scenario!("queues-deleted", slots::a_deleted_queue_ends_the_whole_worker, needs: &[Need::Library]),
];

/// One scenario for one worker, on one route and transport.
#[derive(Clone, Copy)]
struct Case {
    scenario: &'static Scenario,
    language: &'static Language,
    transport: &'static str,
    proxy: Route,
    nodes: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_follows_the_life_cycle() {
    let workers = super::chosen_workers();
    for language in &workers {
        language.prepare().await;
    }
    // A thread for each, because dropping a process blocks until it has exited.
    let runtime = tokio::runtime::Handle::current();
    let start = |case: Case| {
        let runtime = runtime.clone();
        tokio::task::spawn_blocking(move || {
            let started = Instant::now();
            let run = async { (case.scenario.steps)(&mut Run::start(case).await).await };
            let outcome = std::panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(run)));
            let verdict = if outcome.is_ok() { "passed" } else { "FAILED, with the details above," };
            println!("{case}: {verdict} in {:.1?}", started.elapsed());
            outcome.is_err().then(|| case.to_string())
        })
    };
    let outcomes = stream::iter(chosen_cases(&workers)).map(start).buffer_unordered(CONCURRENCY);
    let failed: Vec<_> = outcomes.filter_map(async |outcome| outcome.unwrap()).collect().await;
    assert!(failed.is_empty(), "failed, with the details above: {failed:#?}");
}

fn chosen_cases(workers: &[&'static Language]) -> Vec<Case> {
    let prefixes = words_of("BBQ_LIFE_CYCLE").unwrap_or_else(|| vec![String::new()]);
    let mut cases = Vec::new();
    for scenario in SCENARIOS {
        if !prefixes.iter().any(|prefix| scenario.name.starts_with(prefix)) {
            continue;
        }
        for proxy in scenario.chosen_routes() {
            // Behind a proxy, a worker cannot tell a cluster from a single node.
            let sizes = if proxy.is_none() { scaled(vec![1], vec![1, 3]) } else { vec![1] };
            for nodes in scenario.nodes.map_or(sizes, |nodes| vec![nodes]) {
                for &language in workers {
                    let needs_http2 = scenario.needs.iter().any(|need| matches!(need, Need::Http2));
                    let transports =
                        if proxy.is_some() || needs_http2 { &["h2"] } else { language.tested_transports() };
                    let case = |&transport| Case { scenario, language, transport, proxy, nodes };
                    cases.extend(transports.iter().map(case).filter(Case::is_possible));
                }
            }
        }
    }
    assert!(!cases.is_empty(), "BBQ_LIFE_CYCLE and BBQ_LIFE_CYCLE_ROUTES select nothing for these workers");
    cases
}

impl Scenario {
    fn chosen_routes(&self) -> Vec<Route> {
        let route = |word: &String| ROUTES.iter().find(|(name, _)| name == word).expect("a known route").1;
        match words_of("BBQ_LIFE_CYCLE_ROUTES") {
            Some(words) => words.iter().map(route).collect(),
            None if is_acceptance() => ROUTES.map(|(_, route)| route).into(),
            None => self.quick_routes.into(),
        }
    }
}

impl Case {
    fn is_possible(&self) -> bool {
        self.scenario.needs.iter().all(|&need| self.has(need))
    }

    fn has(&self, need: Need) -> bool {
        match need {
            Need::Proxy => self.proxy.is_some(),
            Need::NoProxy => self.proxy.is_none(),
            Need::Http2 => self.transport == "h2",
            Need::Library => ![RUBY.name, EXEC.name].contains(&self.language.name),
            Need::Handlers => self.language.name != EXEC.name,
            Need::Profile => self.language.name != RUBY.name,
        }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scenario, language, transport, proxy, nodes } = self;
        let (route, _) = ROUTES.iter().find(|(_, route)| route == proxy).unwrap();
        write!(f, "{} {} {transport} {route}, nodes: {nodes}", scenario.name, language.name)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_ruby_worker_works() {
    RUBY.prepare().await;
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&["publish", "jobs", "hello"]).await.ok();
    let page = bbq_harness::pages::page(super::root().join("docs/guides/other-languages.md"));
    let program = bbq_harness::pages::block(&page, "worker ruby");
    let program = program.replace("6789", &server.address.port().to_string()).replace("bbq-data/", "");
    std::fs::write(server.data().join("main.rb"), program).unwrap();
    std::fs::copy(RUBY.directory().join("worker.rb"), server.data().join("worker.rb")).unwrap();
    let mut command = tokio::process::Command::new("ruby");
    command.arg("-I").arg(super::target().join("ruby")).arg("main.rb").current_dir(server.data());
    command.env("TOKEN", server.profile().token.unwrap());
    let mut worker = Process::spawn(command);
    server.until_counts("jobs", 0, 0).await;
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait().await.code(), Some(0));
    assert_eq!(worker.stdout.text(), "hello\n");
}
