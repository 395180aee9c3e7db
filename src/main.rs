//! The `bbq` binary.
//!
//! Exit codes: 0 for success, including a closed output pipe; 1 for a failure, reported in one line on
//! standard error; 2 for a usage error; 3 for a dry run that found changes; 4 and 5 if an awaited message
//! has not succeeded or not finished.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use bbq::cli::Cli;
use bbq_cli::DryRunFoundChanges;
use bbq_cli::output::{OutputClosed, print_stderr};
use clap::Parser as _;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Runtime};

/// The size of a runtime's blocking pool, which serves store reads, backups, token writes and CLI file I/O.
///
/// These jobs never wait for each other, so a small pool cannot deadlock, and 16 concurrent reads saturate a
/// disk. With tokio's default size, reading the backlogs of many queues could start up to 512 threads.
const BLOCKING_THREADS_MAX: usize = 16;

/// The global allocator. jemalloc returns freed memory to the OS within seconds, also while the server is idle.
/// glibc's allocator and mimalloc keep most of the peak, so a server could go on refusing publishes for lack of
/// memory. On macOS, jemalloc lacks the background threads that do this.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let mut cli = Cli::parse();
    if let Err(error) = cli.drop_privileges() {
        return report_error(&error);
    }
    let runtime = match build_runtime(&cli) {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&anyhow::Error::new(error).context("cannot start the runtime")),
    };
    let outcome = cli.run(&runtime);
    // Do not wait for a blocked read of standard input.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

fn build_runtime(cli: &Cli) -> io::Result<Runtime> {
    let builder = || {
        let mut builder = Builder::new_multi_thread();
        builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX);
        builder
    };
    if cli.is_server() { bbq_limits::threads::start(builder, thread_cpu_time) } else { builder().build() }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// Prints the error, unless it is an expected outcome, and returns the exit code for it.
fn report_error(error: &anyhow::Error) -> ExitCode {
    if error.is::<OutputClosed>() {
        return ExitCode::SUCCESS;
    }
    if error.is::<DryRunFoundChanges>() {
        return ExitCode::from(3);
    }
    if let Some(usage) = error.downcast_ref::<clap::Error>() {
        usage.exit();
    }
    let text = format!("{error:#}").split_whitespace().collect::<Vec<_>>().join(" ");
    print_stderr(format_args!("error: {text}"));
    ExitCode::FAILURE
}
