//! The runner of `clients/conformance/scenarios.md` for this client.
//!
//! That page defines what each scenario does and expects, under the same name.

#![allow(clippy::unwrap_used, reason = "a panic fails the scenario")]

mod bodies;
mod consuming;
mod context;
mod documented;
mod endings;
mod errors;
mod failover;
mod flow_control;
mod helpers;
mod host;
mod leases;
mod outage;
mod publishers;
mod testing;
mod values;
mod working;

use std::process::ExitCode;

use context::Context;
use host::Host;

/// Why a scenario failed.
type Failure = Box<dyn std::error::Error + Send + Sync>;
type Outcome = Result<(), Failure>;

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    if std::env::args().skip(1).eq(["--scenario", "values"]) {
        values::serve().await;
        return ExitCode::SUCCESS;
    }
    let (scenario, context) = match Context::from_args().await {
        Ok(given) => given,
        Err(error) => {
            eprintln!("{error}");
            return Host::failed(&*error);
        }
    };
    let outcome = match scenario.as_str() {
        "publish-consume" => consuming::publish_consume(&context).await,
        "publisher-refusal" => publishers::refusal(&context).await,
        "publisher-full" => publishers::full(&context).await,
        "publisher-outage" => publishers::outage(&context).await,
        "cancel" => consuming::cancel(&context).await,
        "restart" => consuming::survives(&context, "restart").await,
        "kill" => consuming::survives(&context, "kill").await,
        "idle" => consuming::idle(&context).await,
        "lease-expiry" => leases::expiry(&context).await,
        "lease-extension" => leases::extension(&context).await,
        "stale-receipt" => leases::stale(&context).await,
        "handler" => leases::handler(&context).await,
        "no-room" => leases::no_room(&context).await,
        "refusals" => errors::refusals(&context).await,
        "errors" => errors::table(&context).await,
        "deadline" => errors::deadline(&context).await,
        "outage" => outage::outage(&context).await,
        "node-lost" => failover::node_lost(&context).await,
        "large-body" => bodies::large(&context).await,
        "binary-bodies" => bodies::binary(&context).await,
        "unicode" => bodies::unicode(&context).await,
        "work" => working::work(&context).await,
        "scripted" => working::scripted(&context).await,
        "auto" => failover::auto(&context).await,
        "endings" => endings::endings(&context).await,
        "failure-report" => endings::failure_report(&context).await,
        "failure-report-child" => endings::fail_twice(&context).await,
        "helpers" => helpers::helpers(&context).await,
        "flow-control" => flow_control::flow_control(&context).await,
        "testing" => testing::testing(&context).await,
        "testing-child" => testing::throw_away_server().await,
        "exit" => endings::exit(&context).await,
        "exit-child" => return endings::publish_without_closing(&context).await,
        other => Err(format!("no scenario {other}").into()),
    };
    context.client.close().await;
    match outcome {
        Ok(()) if scenario == "scripted" => ExitCode::SUCCESS,
        Err(error) if scenario == "scripted" => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
        Ok(()) => Host::passed(),
        Err(error) => Host::failed(&*error),
    }
}
