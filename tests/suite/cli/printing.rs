//! `bbq subscribe` and `bbq receive --ack` ack a message only once a reader or a file has it.

use std::fs::File;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use bbq_harness::process::Process;
use bbq_harness::{Server, bbq_path, eventually, within};
use bbq_os::platform::resize_pipe;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use super::terminal::run_on_terminal;

/// A stream, a poll, and a single Receive.
const COMMANDS: [&str; 3] = ["subscribe q", "subscribe q --count 200", "receive q --max 200 --ack"];

/// The queue `q`, with the bodies `m1` to `m{count}`.
async fn server_with(settings: &[&str], count: u64) -> Server {
    let server = Server::start().await;
    server.cli(&["queue", "create", "q"]).args(settings).run().await.ok();
    let lines: String = (1..=count).map(|number| format!("m{number}\n")).collect();
    server.cli(&["publish", "q", "--lines", "-"]).stdin(lines).run().await.ok();
    server
}

fn spawn(server: &Server, line: &str, stdout: impl Into<Stdio>) -> Child {
    let mut command = bbq_harness::bbq();
    command.arg("--profile").arg(server.profile_path()).args(line.split(' '));
    command.stdout(stdout).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

fn terminate(child: &Child) {
    kill_process(Pid::from_raw(child.id().unwrap().cast_signed()).unwrap(), Signal::TERM).unwrap();
}

/// The exit code and standard error.
async fn ended(child: Child) -> (Option<i32>, String) {
    let output = within("the exit", child.wait_with_output()).await.unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// Runs `script`, in which `$0` is bbq.
async fn shell(server: &Server, script: &str) -> Process {
    let mut command = bbq_harness::command::binary("sh".as_ref());
    command.arg("-c").arg(script).arg(bbq_path()).env("BBQ_PROFILE", server.profile_path());
    let mut process = Process::spawn(command);
    process.wait().await;
    process
}

fn pipe() -> (File, OwnedFd) {
    let (reader, writer) = std::io::pipe().unwrap();
    (OwnedFd::from(reader).into(), writer.into())
}

/// A socket pair, which Node.js and ksh use in place of a pipe.
fn socket() -> (File, OwnedFd) {
    let (reader, writer) = UnixStream::pair().unwrap();
    (OwnedFd::from(reader).into(), writer.into())
}

async fn until_readable(reader: &File) {
    eventually("a line", async || (rustix::io::ioctl_fionread(reader).unwrap() > 0).then_some(())).await;
}

/// Takes all that is there, as most programs do.
async fn read_once(mut reader: &File) -> String {
    until_readable(reader).await;
    let mut buffer = vec![0; 1 << 16];
    let length = reader.read(&mut buffer).unwrap();
    String::from_utf8(buffer[..length].to_vec()).unwrap()
}

async fn assert_untouched(server: &Server, count: u64) {
    let left = server.run(&["peek", "q", "--count", "1000", "--json"]).await.json();
    assert_eq!(left.len() as u64, count);
    assert!(left.iter().all(|it| it["state"] == "ready" && it["attempts"] == 0), "{left:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn head_consumes_only_the_lines_that_it_prints() {
    for ordering in ["unordered", "fifo"] {
        let mut left = 300;
        let server = server_with(&["--ordering", ordering], left).await;
        for (command, lines) in COMMANDS.into_iter().flat_map(|command| [(command, 1), (command, 7)]) {
            let head = shell(&server, &format!("\"$0\" {command} | head -n {lines}")).await;
            assert_eq!(
                (head.stdout.text().lines().count() as u64, head.stderr.text()),
                (lines, String::new())
            );
            left -= lines;
            assert_untouched(&server, left).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_leaves_consumes_only_the_lines_that_it_has_read_in_full() {
    let mut left = 300;
    let server = server_with(&[], left).await;
    for command in COMMANDS {
        for (mut reader, writer) in [pipe(), socket()] {
            let child = spawn(&server, command, writer);
            assert_eq!(read_once(&reader).await.lines().count(), 1, "{command}");
            until_readable(&reader).await;
            reader.read_exact(&mut [0; 1]).unwrap();
            drop(reader);
            assert_eq!(ended(child).await, (Some(0), String::new()), "{command}");
            left -= 1;
            assert_untouched(&server, left).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_subscriber_exits_with_its_reader() {
    for delivery in ["at-least-once", "at-most-once"] {
        let server = server_with(&["--delivery", delivery], 1).await;
        assert_eq!(shell(&server, "\"$0\" subscribe q | head -n 1").await.stdout.text(), "m1\n");
        assert_untouched(&server, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_returns_all_that_a_stalled_reader_has_not_read() {
    let server = server_with(&[], 0).await;
    // A write of this size blocks.
    server.cli(&["publish", "q", "--count", "3"]).stdin(vec![b'x'; 100_000]).run().await.ok();
    for command in COMMANDS {
        let (reader, writer) = pipe();
        let capacity = resize_pipe(&reader, 1 << 16).map(|_| 1 << 16);
        let child = spawn(&server, command, writer);
        until_readable(&reader).await;
        terminate(&child);
        assert_eq!(ended(child).await, (Some(0), String::new()), "{command}");
        assert_untouched(&server, 3).await;
        assert_eq!(resize_pipe(&reader, 1 << 16), capacity, "the pipe has its capacity back");
    }
}

/// Each of these spends most of its time waiting for the answer that brings its next message.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_neither_loses_nor_strands_a_message_that_is_being_fetched() {
    for delivery in ["at-least-once", "at-most-once"] {
        let server = server_with(&["--delivery", delivery], 900).await;
        let file = tempfile::NamedTempFile::new().unwrap();
        let child = spawn(&server, "subscribe q --count 900 --max-in-flight 1", file.reopen().unwrap());
        let printed = || std::fs::read_to_string(file.path()).unwrap().lines().count() as u64;
        eventually("a line", async || (printed() > 0).then_some(())).await;
        terminate(&child);
        assert_eq!(ended(child).await.1, "");
        assert_untouched(&server, 900 - printed()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_extended_while_a_reader_is_slow() {
    let check = async |command: &str| {
        let server = server_with(&[], 2).await;
        let (reader, writer) = pipe();
        let _child = spawn(&server, &format!("{command} --lease-duration 9s"), writer);
        until_readable(&reader).await;
        server.until_counts("q", 0, 2).await;
        let leases = async || server.run(&["leases", "q", "--json"]).await.json();
        let first = leases().await;
        eventually("both leases end later", async || {
            let later = leases().await;
            assert!(later.len() == 2 && later.iter().all(|lease| lease["attempt"] == 1), "{later:?}");
            (0..2).all(|n| later[n]["expires_at"].as_str() > first[n]["expires_at"].as_str()).then_some(())
        })
        .await;
        assert!(read_once(&reader).await.ends_with("m1\n") && read_once(&reader).await.ends_with("m2\n"));
        server.until_counts("q", 0, 0).await;
    };
    futures_util::future::join_all(COMMANDS.map(&check)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_processing_timeout_runs_for_a_message_that_waits_behind_an_unread_one() {
    let server = server_with(&["--processing-timeout", "1h"], 5).await;
    for command in &COMMANDS[..2] {
        let (reader, writer) = pipe();
        let child = spawn(&server, command, writer);
        until_readable(&reader).await;
        server.until_counts("q", 4, 1).await;
        drop(reader);
        ended(child).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_leaves_an_at_most_once_message_unread_loses_only_that_and_is_told() {
    let server = server_with(&["--delivery", "at-most-once"], 50).await;
    let (reader, writer) = pipe();
    let child = spawn(&server, "subscribe q", writer);
    assert_eq!(read_once(&reader).await, "m1\n");
    until_readable(&reader).await;
    drop(reader);
    let (code, error) = ended(child).await;
    assert!(
        code == Some(1) && error.contains("1 message was delivered at most once and not read"),
        "{error}"
    );
    assert_untouched(&server, 48).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_acked_if_a_file_cannot_be_written_or_synced() {
    let server = server_with(&[], 200).await;
    // The second is a regular file that takes every write, and refuses a sync.
    for file in ["/dev/full", "/proc/self/comm"] {
        for command in COMMANDS {
            let error = shell(&server, &format!("exec \"$0\" {command} > {file}")).await.stderr.text();
            assert!(error.starts_with("error: cannot write to standard output"), "{command}: {error}");
            assert_untouched(&server, 200).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_a_terminal_and_the_null_device_consume_their_messages() {
    let server = server_with(&["--ordering", "fifo"], 7).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    for path in [file.path(), "/dev/null".as_ref()] {
        let child = spawn(&server, "subscribe q --count 2", File::create(path).unwrap());
        assert_eq!(ended(child).await, (Some(0), String::new()));
    }
    assert_eq!(std::fs::read_to_string(file.path()).unwrap(), "m1\nm2\n");
    assert_eq!(run_on_terminal(&server, "subscribe q --count 2", "").await, (Some(0), "m5\r\nm6\r\n".into()));
    assert_untouched(&server, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_whose_reader_cannot_be_observed_is_refused() {
    let server = server_with(&[], 200).await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    for command in COMMANDS {
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (code, error) = ended(spawn(&server, command, OwnedFd::from(socket))).await;
        assert!(code == Some(1) && error.contains("write to a pipe or a file"), "{error}");
    }
    assert_untouched(&server, 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_print_to_a_closed_pipe_use_no_attempts() {
    let server = server_with(&[], 5).await;
    let (reader, writer) = pipe();
    drop(reader);
    assert_eq!(ended(spawn(&server, "subscribe q --exec cat", writer)).await.0, Some(0));
    assert_untouched(&server, 5).await;
}
