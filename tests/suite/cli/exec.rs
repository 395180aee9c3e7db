//! `bbq subscribe --exec`: concurrency, failures, lost leases, shutdown, and the command's environment.

use std::fs::OpenOptions;
use std::path::PathBuf;

use bbq_harness::process::Process;
use bbq_harness::{Server, eventually};
use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Builds commands that announce their start and then block on a FIFO until the gate opens.
pub(super) struct Gate {
    _directory: TempDir,
    path: PathBuf,
}

impl Gate {
    pub(super) async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("gate");
        assert!(tokio::process::Command::new("mkfifo").arg(&path).status().await.unwrap().success());
        Self { _directory: directory, path }
    }

    pub(super) fn command(&self, end: &str) -> String {
        format!("echo begun $BBQ_SEQUENCE $BBQ_ATTR_KIND; cat {} > /dev/null; {end}", self.path.display())
    }

    /// Releases all waiting commands and all future ones.
    pub(super) fn open(&self) {
        let path = self.path.clone();
        // Each open blocks until a command reads. The last one blocks until the test process exits.
        std::thread::spawn(move || while OpenOptions::new().write(true).open(&path).is_ok() {});
    }
}

/// A queue without a backoff, so that a nacked message is ready at once.
pub(super) async fn server_with(messages: &[&str]) -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--retry-initial", "0s"]).await.ok();
    server.run(&[&["publish", "q", "--attr", "kind=x"], messages].concat()).await.ok();
    server
}

fn started_count(worker: &Process) -> usize {
    worker.stdout.text().lines().filter(|line| line.starts_with("begun ") && line.ends_with(" x")).count()
}

/// The gate opens only after all three commands have started.
#[tokio::test(flavor = "multi_thread")]
async fn parallel_runs_that_many_commands_concurrently() {
    for source in [&["--count", "3"][..], &[]] {
        let server = server_with(&["a", "b", "c"]).await;
        let gate = Gate::new().await;
        let command = gate.command("exit 0");
        let args = [&["subscribe", "q", "--json", "--parallel", "3", "--exec", &command], source].concat();
        let mut worker = server.cli(&args).spawn();
        worker.stdout.lines(3).await;
        assert_eq!(started_count(&worker), 3);
        server.until_counts("q", 0, 3).await;
        gate.open();
        server.until_counts("q", 0, 0).await;
        if source.is_empty() {
            worker.signal(Signal::TERM);
        }
        assert_eq!(worker.wait().await.code(), Some(0));
        let outcomes = worker.stdout.text();
        let outcomes = outcomes.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        assert!(outcomes.clone().all(|outcome| outcome["outcome"] == json!("acked")));
        assert_eq!(outcomes.count(), 3);
    }
}

/// Running commands finish, and their results count.
#[tokio::test(flavor = "multi_thread")]
async fn an_interrupt_lets_commands_finish_and_requeues_the_rest() {
    let server = server_with(&["a", "b", "c", "d"]).await;
    let gate = Gate::new().await;
    // One succeeds and one does not.
    let command = gate.command("test $BBQ_SEQUENCE -eq 1");
    let mut worker = server.cli(&["subscribe", "q", "--parallel", "2", "--exec", &command]).spawn();
    worker.stdout.lines(2).await;
    server.until_counts("q", 2, 2).await;
    worker.signal(Signal::INT);
    worker.stderr.contains("no new commands start").await;
    // Both running commands keep their leases.
    server.until_counts("q", 2, 2).await;
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(0));
    assert_eq!(started_count(&worker), 2);
    server.until_counts("q", 3, 0).await;
    let rest = server.run(&["peek", "q", "--json"]).await.json();
    let sequences = rest.iter().map(|message| &message["sequence"]).collect::<Vec<_>>();
    assert_eq!(sequences, [&json!(2), &json!(3), &json!(4)], "one was acked");
}

/// At-most-once messages are gone once delivered, so the worker must not prefetch any.
#[tokio::test(flavor = "multi_thread")]
async fn at_most_once_messages_are_not_prefetched() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--delivery", "at-most-once"]).await.ok();
    server.run(&["publish", "q", "--attr", "kind=x", "a", "b", "c", "d", "e"]).await.ok();
    let gate = Gate::new().await;
    let command = gate.command("exit 0");
    let mut worker = server.cli(&["subscribe", "q", "--parallel", "2", "--exec", &command]).spawn();
    worker.stdout.lines(2).await;
    worker.signal(Signal::INT);
    worker.stderr.contains("no new commands start").await;
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(0));
    assert_eq!(started_count(&worker), 2);
    server.until_counts("q", 3, 0).await;
    let printed = server.run(&["subscribe", "q", "--no-ack", "--count", "1"]).await.error_line();
    assert!(printed.contains("at most once") && printed.contains("bbq peek q"), "{printed}");
    assert_eq!(server.run(&["subscribe", "q", "--count", "2"]).await.ok(), "c\nd\n");
    server.until_counts("q", 1, 0).await;
}

/// A worker with `--count` stays the active consumer until it exits.
#[tokio::test(flavor = "multi_thread")]
async fn one_active_worker_with_a_count_keeps_the_others_waiting() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--single-active-consumer"]).await.ok();
    server.run(&["publish", "q", "--attr", "kind=x", "a", "b", "c"]).await.ok();
    let gate = Gate::new().await;
    let command = gate.command("exit 0");
    let mut worker = server.cli(&["subscribe", "q", "--count", "3", "--exec", &command]).spawn();
    worker.stdout.lines(1).await;
    let mut next = server.cli(&["subscribe", "q", "--count", "1"]).spawn();
    let client = server.client().await;
    eventually("a second consumer waits", async || {
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        (stats.consumers == 2).then_some(())
    })
    .await;
    let printed = server.run(&["explain", "q"]).await.ok();
    assert!(
        printed.contains("1 other consumer is on standby") && printed.contains("More workers will not help"),
        "{printed}"
    );
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(0));
    assert_eq!(started_count(&worker), 3, "the first worker got every message");
    server.run(&["publish", "q", "d"]).await.ok();
    assert_eq!(next.wait().await.code(), Some(0));
    assert_eq!(next.stdout.text(), "d\n");
}

/// A command that takes longer than its lease keeps its message.
#[tokio::test(flavor = "multi_thread")]
async fn leases_are_extended_while_commands_run() {
    for source in [&["--count", "2"][..], &[]] {
        let server = server_with(&["a", "b"]).await;
        let gate = Gate::new().await;
        let command = gate.command("exit 0");
        let args = ["subscribe", "q", "--lease-duration", "10s", "--parallel", "2", "--exec", &command];
        let mut worker = server.cli(&[&args, source].concat()).spawn();
        worker.stdout.lines(2).await;
        let leases = async || server.run(&["leases", "q", "--json"]).await.json();
        let first = leases().await;
        // Wait until the server reports later deadlines for both leases.
        eventually("both leases end later", async || {
            let later = leases().await;
            let moved = |n: usize| {
                later.get(n)?["expires_at"].as_str()?.gt(first[n]["expires_at"].as_str()?).then_some(())
            };
            assert_eq!(later.len(), 2, "{later:?}");
            assert!(later.iter().all(|lease| lease["attempt"] == json!(1)), "{later:?}");
            moved(0).and(moved(1))
        })
        .await;
        gate.open();
        server.until_counts("q", 0, 0).await;
        worker.signal(Signal::TERM);
        assert!(matches!(worker.wait().await.code(), Some(0)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_needs_a_command_and_a_sensible_number() {
    for args in [
        &["--parallel", "2"][..],
        &["--exec", "x", "--parallel", "0"],
        &["--exec", "x", "--parallel", "1001"],
    ] {
        let output = bbq_harness::command::Cli::new(&[&["subscribe", "q"], args].concat()).run().await;
        assert_eq!(output.code, Some(2), "{output:?}");
        assert!(output.stderr.contains("--parallel") || output.stderr.contains("--exec"), "{output:?}");
    }
}

/// Otherwise `--exec "$CMD"` with an unset variable would ack every message without running anything.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_command_is_refused_and_settles_nothing() {
    let server = server_with(&["a"]).await;
    for command in ["", " ", "\n"] {
        for source in [&["--count", "1"][..], &[]] {
            let output = server.run(&[&["subscribe", "q", "--exec", command], source].concat()).await;
            assert_eq!(output.code, Some(2), "{output:?}");
            assert!(output.stderr.contains("give a command"), "{output:?}");
        }
    }
    server.until_counts("q", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_at_most_once_message_is_reported_as_lost() {
    let server = Server::start().await;
    server.run(&["queue", "create", "once", "--delivery", "at-most-once"]).await.ok();
    server.run(&["publish", "once", "x"]).await.ok();
    let output = server.run(&["subscribe", "once", "--exec", "exit 3", "--count", "1", "--json"]).await;
    assert!(output.stderr.contains("at most once and lost"), "{output:?}");
    assert!(!output.stderr.contains("nacked"), "{output:?}");
    let expected = json!({"queue": "once", "sequence": 1, "attempt": 1, "outcome": "lost", "exit_code": 3});
    assert_eq!(output.json(), [expected]);
}

/// A body larger than the pipe buffer must not block or fail a command that ignores it, and arrives in full
/// for one that reads it.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_need_not_read_the_body() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.cli(&["publish", "q"]).stdin(vec![b'x'; 4000 << 10]).run().await.ok();
    for (command, code) in [("exit 3", 3), ("test \"$(wc -c)\" -ne 4096000", 1), ("exit 0", 0)] {
        let ended = server.run(&["subscribe", "q", "--count", "1", "--json", "--exec", command]).await.json();
        assert_eq!(ended[0]["exit_code"], code, "{command}");
    }
    server.until_counts("q", 0, 0).await;
}

/// Several attributes can map to one variable name. The help documents which one wins.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_runs_only_with_all_of_its_own_attributes() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q", "--ordering", "FIFO", "--max-attempts", "1"]).await.ok();
    server.run(&["publish", "q", "x", "--attr", "user_id=1", "--attr", "user-id=2"]).await.ok();
    server.client().await.publish("q", bbq_client::Message::new("x").attribute("a", "\0")).await.unwrap();
    server.run(&["publish", "q", "x", "--attr", "user-id=3"]).await.ok();
    let command = "echo \"$BBQ_ATTR_USER_ID ${BBQ_ATTR_TENANT-unset}\"";
    let worker = server.cli(&["subscribe", "q", "--count", "3", "--exec", command]);
    let run = worker.env("BBQ_ATTR_TENANT", "inherited").run().await;
    assert_eq!(run.stdout, "3 unset\n");
    let failures = server.run(&["failures", "q", "--json"]).await.ok();
    for reason in ["would both be BBQ_ATTR_USER_ID", "BBQ_ATTR_A cannot hold a NUL byte"] {
        assert!(run.stderr.contains(reason) && failures.contains(reason), "{run:?} {failures}");
    }
}

/// The help must list every variable.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_finds_the_message_in_its_environment() {
    let server = Server::start().await;
    server.run(&["queue", "create", "keyed", "--ordering", "by-key"]).await.ok();
    server.run(&["queue", "create", "urgent"]).await.ok();
    server.run(&["publish", "keyed", "x", "--key", "user 7"]).await.ok();
    server.run(&["publish", "urgent", "x", "--priority", "7"]).await.ok();
    let command =
        "echo \"$BBQ_QUEUE/$BBQ_SEQUENCE/$BBQ_ATTEMPT/$BBQ_ORDERING_KEY/$BBQ_PRIORITY/$BBQ_PUBLISHED_AT\"";
    for (queue, prefix) in [("keyed", "keyed/1/1/user 7/0/20"), ("urgent", "urgent/1/1//7/20")] {
        let line = server.run(&["subscribe", queue, "--exec", command, "--count", "1"]).await.ok();
        assert!(line.starts_with(prefix) && line.ends_with("Z\n"), "{line}");
    }
    let help = bbq_harness::command::Cli::new(&["subscribe", "--help"]).run().await.ok();
    for name in ["QUEUE", "SEQUENCE", "ATTEMPT", "PUBLISHED_AT", "ORDERING_KEY", "PRIORITY", "ATTR_<KEY>"] {
        assert!(help.contains(&format!("BBQ_{name}")), "{help}");
    }
}

/// The cause is printed once, however many settlements fail, followed by a summary.
#[tokio::test(flavor = "multi_thread")]
async fn failed_acks_are_reported_once() {
    let mut server = server_with(&["a", "b", "c"]).await;
    let gate = Gate::new().await;
    let command = gate.command("exit 0");
    let args =
        ["subscribe", "q", "--http2", "--count", "3", "--parallel", "3", "--grace", "1s", "--exec", &command];
    let mut worker = server.cli(&args).spawn();
    worker.stdout.lines(3).await;
    server.kill().await;
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(1));
    let stderr = worker.stderr.text();
    assert!(!stderr.contains("the ack failed"), "{stderr}");
    assert!(stderr.ends_with("error: 3 messages were not settled and will be redelivered\n"), "{stderr}");
    let mut warnings: Vec<_> = stderr.lines().filter(|line| line.starts_with("warning: ")).collect();
    let count = warnings.len();
    warnings.dedup();
    assert!(count >= 1 && warnings.len() == count, "{stderr}");
}

/// Starts a worker whose command never ends, and returns it with the process id of the command's child. The
/// command would answer a SIGTERM with exit code 0, which must not get its message acked.
async fn hanging_worker(server: &Server, args: &[&str]) -> (Process, Pid) {
    let command = "trap 'exit 0' TERM; sleep 1000 & echo $!; wait";
    let worker = server.cli(&[&["subscribe", "q", "--exec", command], args].concat()).spawn();
    let child = Pid::from_raw(worker.stdout.lines(1).await[0].parse().unwrap()).unwrap();
    (worker, child)
}

pub(super) async fn until_exited(child: Pid) {
    eventually("the child has exited", async || test_kill_process(child).is_err().then_some(())).await;
}

pub(super) async fn next_attempt(server: &Server) -> Value {
    server.run(&["receive", "q", "--wait", "60s", "--json"]).await.json()[0]["attempt"].clone()
}

/// Child processes must not keep working on a message that is redelivered to another worker.
#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_kills_commands_with_their_children_and_counts_no_attempt() {
    for (grace, signals, code) in [("10ms", &[Signal::INT][..], 0), ("1h", &[Signal::TERM, Signal::INT], 1)] {
        let server = server_with(&["a", "b"]).await;
        let (mut worker, child) = hanging_worker(&server, &["--grace", grace, "--max-in-flight", "2"]).await;
        test_kill_process(child).unwrap();
        server.until_counts("q", 0, 2).await;
        worker.signal(signals[0]);
        for signal in &signals[1..] {
            // The worker has seen the first signal once it returns the prefetched message.
            server.until_counts("q", 1, 1).await;
            worker.signal(*signal);
        }
        assert_eq!(worker.wait().await.code(), Some(code));
        until_exited(child).await;
        assert_eq!(next_attempt(&server).await, 1);
    }
}

/// As under systemd, which sends SIGTERM to every process of a service.
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_the_shutdown_terminates_counts_no_attempt() {
    let server = server_with(&["a", "b"]).await;
    let gate = Gate::new().await;
    let command = gate.command("kill -TERM $$");
    let mut worker = server.cli(&["subscribe", "q", "--max-in-flight", "2", "--exec", &command]).spawn();
    worker.stdout.lines(1).await;
    server.until_counts("q", 0, 2).await;
    worker.signal(Signal::TERM);
    // The worker has seen the signal once it returns the prefetched message.
    server.until_counts("q", 1, 1).await;
    // A wrapper forwards the signal too, which must not end the grace period.
    worker.signal(Signal::TERM);
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(0));
    let again = server.run(&["receive", "q", "--max", "2", "--json"]).await.json();
    assert_eq!(again.iter().map(|delivery| &delivery["attempt"]).collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_killed_when_its_processing_timeout_ends_the_lease() {
    let server = server_with(&["a"]).await;
    server.run(&["queue", "update", "q", "--processing-timeout", "3s", "--max-attempts", "1"]).await.ok();
    let (worker, child) = hanging_worker(&server, &[]).await;
    until_exited(child).await;
    worker.stderr.contains("the lease was lost").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_message_does_not_hold_up_the_good_ones_of_a_default_queue() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "bad"]).await.ok();
    server.run(&["publish", "q", "good", "--count", "100"]).await.ok();
    let mut worker = server.cli(&["subscribe", "q", "--json", "--exec", "grep -q good"]).spawn();
    worker.stdout.until("100 acks", |text| text.matches("\"acked\"").count() == 100).await;
    worker.signal(Signal::TERM);
    assert_eq!(worker.wait().await.code(), Some(0));
    let rest = server.run(&["peek", "q", "--json"]).await.json();
    assert_eq!(rest.iter().map(|message| &message["body"]).collect::<Vec<_>>(), ["bad"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_keeps_the_exit_status_and_the_end_of_standard_error() {
    let server = server_with(&["a"]).await;
    server.run(&["queue", "update", "q", "--retry-initial", "1h", "--retry-max", "1h"]).await.ok();
    let command = "seq 100000 >&2; echo no such file >&2; exit 3";
    let output = server.run(&["subscribe", "q", "--count", "1", "--exec", command]).await;
    assert!(output.stderr.starts_with("1\n2\n") && output.stderr.contains("\n100000\nno such file\n"));
    let waiting = server.run(&["peek", "q", "--json"]).await.json().remove(0);
    assert_eq!(waiting["state"], "retrying");
    let error = waiting["last_failure"]["error"].as_str().unwrap();
    assert!(error.starts_with("the command ended with exit status: 3: no such file\n"), "{error}");
    assert!(error.ends_with("99999\n100000\nno such file"), "{error}");
    let name = waiting["last_failure"]["consumer_name"].as_str().unwrap();
    let (_host, pid) = name.strip_prefix("bbq@").unwrap().rsplit_once(':').unwrap();
    assert!(pid.parse::<u32>().is_ok(), "{name}");
}

#[tokio::test(flavor = "multi_thread")]
async fn crashes_whose_traces_end_alike_form_a_failure_group_for_each_exception() {
    let server = server_with(&["TypeError: bad", "RangeError: bad"]).await;
    server.run(&["queue", "update", "q", "--retry-initial", "1h", "--retry-max", "1h"]).await.ok();
    let command = "{ cat; echo; seq -f '    at main (a.js:%g)' 100; echo Node.js v26; } >&2; exit 1";
    server.run(&["subscribe", "q", "--count", "2", "--exec", command]).await;
    let listed = server.run(&["failures", "q", "--json"]).await.stdout;
    for exception in ["TypeError", "RangeError"] {
        let summary = format!("the command ended with exit status: 1: {exception}: bad … Node.js *");
        assert!(listed.contains(&format!("\"summary\":\"{summary}\"")), "{listed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn indented_errors_after_the_same_logged_trace_form_a_failure_group_each() {
    let server = server_with(&["  disk full", "  no account"]).await;
    server.run(&["queue", "update", "q", "--retry-initial", "1h", "--retry-max", "1h"]).await.ok();
    let command = "{ echo TimeoutError: retrying; echo '    at main'; cat; } >&2; exit 1";
    server.run(&["subscribe", "q", "--count", "2", "--exec", command]).await;
    let listed = server.run(&["failures", "q", "--json"]).await.stdout;
    for error in ["disk full", "no account"] {
        let summary = format!("the command ended with exit status: 1: TimeoutError: retrying … {error}");
        assert!(listed.contains(&format!("\"summary\":\"{summary}\"")), "{listed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_code_75_snoozes_only_if_asked_to() {
    let server = server_with(&["a"]).await;
    let outcomes = async |args: &[&str]| {
        let subscribe = ["subscribe", "q", "--count", "2", "--json", "--exec", "exit 75"];
        let ended = server.run(&[&subscribe, args].concat()).await.json();
        ended.iter().map(|ended| json!([ended["outcome"], ended["attempt"]])).collect::<Value>()
    };
    assert_eq!(outcomes(&["--snooze", "100ms"]).await, json!([["snoozed", 1], ["snoozed", 1]]));
    assert_eq!(outcomes(&[]).await, json!([["nacked", 1], ["nacked", 2]]));
}
