//! Measures the queue's overhead by running `bbq bench` against the server and against a relay.
//!
//! The relay has the same transport and tonic services, but no queue, middleware or disk, so its throughput
//! is the upper bound that the transport allows. Usage: `make bench-transport ARGS='[arguments for bbq
//! bench]'`.

#![expect(clippy::unwrap_used, reason = "a benchmark should panic on any unexpected error")]

mod relay;

use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Server and relay are measured alternately, this many times each.
const ROUNDS: usize = 5;

/// The relay's child process, killed on drop.
struct Relay(Child);

impl Drop for Relay {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Relay {
    fn start(directory: &Path) -> Self {
        let program = std::env::current_exe().unwrap();
        let mut child = Command::new(program)
            .arg("relay")
            .arg(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        // The relay prints one line once it has written its client profile.
        let mut line = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.as_mut().unwrap()), &mut line)
            .unwrap();
        assert_eq!(line.trim(), "ready");
        Self(child)
    }
}

/// Runs `bbq bench` and returns the end-to-end messages per second.
fn bench(arguments: &[String], more: &[&str]) -> f64 {
    let output = Command::new(bbq_harness::bbq_path())
        .args(["bench", "--json"])
        .args(arguments)
        .args(more)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let figures: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    figures["end_to_end_per_s"].as_f64().unwrap()
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_unstable_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn compare(name: &str, more: &[&str], arguments: &[String]) {
    let mut queue = Vec::new();
    let mut transport = Vec::new();
    for _ in 0..ROUNDS {
        queue.push(bench(arguments, &[more, &["--spawn"]].concat()));
        let directory = tempfile::tempdir().unwrap();
        let _relay = Relay::start(directory.path());
        let profile = directory.path().join("client.toml");
        transport.push(bench(arguments, &[more, &["--profile", profile.to_str().unwrap()]].concat()));
    }
    let queue = median(queue);
    let transport = median(transport);
    println!("{name:<24} {queue:>12.0} {transport:>12.0} {:>6.0} %", 100.0 * queue / transport);
}

fn main() {
    // Cargo adds `--bench`.
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [command, directory] = &arguments[..]
        && command == "relay"
    {
        return relay::serve(Path::new(directory));
    }
    println!("{:<24} {:>12} {:>12} {:>8}", "msg/s, medians", "bbq", "relay", "ratio");
    for (over, flags) in [("HTTP/3", &[][..]), ("HTTP/2", &["--http2"][..])] {
        compare(&format!("{over}, 4 x 4, 1 KiB"), flags, &arguments);
        let single = ["--producers", "1", "--consumers", "1", "--batch", "1", "--calls", "64"];
        let single = [flags, &single, &["--window", "64", "--size", "256", "--messages", "50000"]].concat();
        compare(&format!("{over}, single calls"), &single, &[]);
    }
}
