//! `bbq subscribe --exec`: no process works on beside its message's retry, and a stop acks only finished work.

use bbq_harness::Server;
use bbq_harness::process::Process;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::exec::{Gate, next_attempt, server_with, until_exited};

/// Starts a worker, and returns it with the process ids that its command prints, one on each line.
async fn worker_with_ids<const N: usize>(server: &Server, command: &str) -> (Process, [Pid; N]) {
    let worker = server.cli(&["subscribe", "q", "--exec", command]).spawn();
    let lines = worker.stdout.lines(N).await;
    (worker, std::array::from_fn(|index| Pid::from_raw(lines[index].parse().unwrap()).unwrap()))
}

/// The shell, a child, an orphan, and children in a process group and in a session of their own.
const FAMILY: &str = "trap '' HUP INT TERM; echo $$; sleep 200 & echo $!; (sleep 200 & echo $!); \
                      timeout 200 sh -c 'echo $$; exec sleep 200' & setsid sh -c 'echo $$; exec sleep 200' & wait";

#[tokio::test(flavor = "multi_thread")]
async fn all_processes_of_a_command_end_when_bbq_is_killed() {
    let server = server_with(&["a"]).await;
    let (worker, family) = worker_with_ids::<5>(&server, FAMILY).await;
    // A supervisor tries SIGTERM first.
    kill_process_group(family[0], Signal::TERM).unwrap();
    worker.signal(Signal::KILL);
    for process in family {
        until_exited(process).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_processes_of_a_command_end_with_its_lease() {
    let server = server_with(&["a"]).await;
    let (_worker, family) = worker_with_ids::<5>(&server, FAMILY).await;
    server.run(&["message", "delete", "q", "1"]).await.ok();
    for process in family {
        until_exited(process).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_background_processes_of_a_failed_command_are_killed() {
    for wrapper in ["", "timeout 200", "setsid"] {
        let server = server_with(&["a"]).await;
        let command = format!("{wrapper} sleep 200 > /dev/null 2>&1 & echo $!; exit 1");
        let child = server.run(&["subscribe", "q", "--count", "1", "--exec", &command]).await.ok();
        until_exited(Pid::from_raw(child.trim().parse().unwrap()).unwrap()).await;
        assert_eq!(next_attempt(&server).await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_traps_the_signal_of_a_stop_returns_its_message_whatever_its_exit_code() {
    for (signal, code) in [(Signal::TERM, 0), (Signal::INT, 0), (Signal::TERM, 1)] {
        let server = server_with(&["a"]).await;
        let command = format!("trap 'exit {code}' INT TERM; echo $$; while :; do sleep 0.1; done");
        let (mut worker, [shell]) = worker_with_ids(&server, &command).await;
        worker.signal(signal);
        worker.stderr.contains("no new commands start").await;
        kill_process_group(shell, signal).unwrap();
        assert_eq!(worker.wait().await.code(), Some(0));
        server.until_counts("q", 1, 0).await;
        assert_eq!(next_attempt(&server).await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shell_that_a_stop_ends_before_its_children_returns_its_message() {
    let server = server_with(&["a"]).await;
    let command = "trap 'exit 0' TERM; echo $$; sleep 200 & echo $!; wait";
    let (mut worker, [shell, child]) = worker_with_ids(&server, command).await;
    worker.signal(Signal::TERM);
    worker.stderr.contains("no new commands start").await;
    kill_process(shell, Signal::TERM).unwrap();
    until_exited(child).await;
    assert_eq!(worker.wait().await.code(), Some(0));
    server.until_counts("q", 1, 0).await;
    assert_eq!(next_attempt(&server).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_with_a_trap_that_finishes_during_a_stop_is_acked() {
    let server = server_with(&["a"]).await;
    let gate = Gate::new().await;
    let command = format!("trap 'exit 0' TERM; {}", gate.command("exit 0"));
    let mut worker = server.cli(&["subscribe", "q", "--exec", &command]).spawn();
    worker.stdout.lines(1).await;
    worker.signal(Signal::TERM);
    worker.stderr.contains("no new commands start").await;
    gate.open();
    assert_eq!(worker.wait().await.code(), Some(0));
    server.until_counts("q", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_signals_its_own_group_to_clean_up_is_acked() {
    let server = server_with(&["a"]).await;
    let command = "cat; trap '' TERM; kill -- -$$";
    assert_eq!(server.run(&["subscribe", "q", "--count", "1", "--exec", command]).await.ok(), "a");
    server.until_counts("q", 0, 0).await;
}
