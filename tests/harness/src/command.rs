//! Runs the `bbq` binary and checks its output.

use std::path::{Path, PathBuf};

use serde_json::Value;
use tokio::process::Command;

use super::process::Process;

/// Returns the binary under test: the one that `BBQ_BINARY` names, or else that of this build.
///
/// Cargo builds it only for the tests of the root package. For the others, the `make` targets do.
pub fn bbq_path() -> PathBuf {
    let path = ["BBQ_BINARY", "CARGO_BIN_EXE_bbq"].into_iter().find_map(std::env::var_os);
    path.expect("Cargo builds no `bbq` for this package: run the test with `make`, or set BBQ_BINARY").into()
}

/// A command line to run.
pub struct Cli {
    args: Vec<String>,
    stdin: Vec<u8>,
    environment: Vec<(String, String)>,
    directory: Option<PathBuf>,
}

/// The exit code and output of a finished command.
#[derive(Clone, Debug)]
pub struct Output {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Returns a `bbq` command without this process's `BBQ_*` variables.
pub fn bbq() -> Command {
    binary(&bbq_path())
}

/// Returns a command for `path` without this process's `BBQ_*` variables.
pub fn binary(path: &Path) -> Command {
    let mut command = Command::new(path);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("BBQ_") {
            command.env_remove(name);
        }
    }
    command
}

pub fn to_strings(args: &[&str]) -> Vec<String> {
    args.iter().map(|&arg| arg.to_owned()).collect()
}

impl Cli {
    pub fn new(args: &[&str]) -> Self {
        Self { args: to_strings(args), stdin: Vec::new(), environment: Vec::new(), directory: None }
    }

    #[must_use]
    pub fn args(mut self, args: &[&str]) -> Self {
        self.args.extend(to_strings(args));
        self
    }

    /// Adds `--profile`.
    #[must_use]
    pub fn profile(self, path: &Path) -> Self {
        let path = path.to_str().expect("test paths are UTF-8").to_owned();
        self.args(&["--profile", &path])
    }

    #[must_use]
    pub fn stdin(mut self, text: impl Into<Vec<u8>>) -> Self {
        self.stdin = text.into();
        self
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets the working directory.
    #[must_use]
    pub fn current_dir(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    fn command(&self) -> Command {
        let mut command = bbq();
        command.args(&self.args).envs(self.environment.iter().map(|(name, value)| (name, value)));
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        command
    }

    /// Starts the command with its standard input open.
    pub fn spawn(self) -> Process {
        Process::spawn(self.command())
    }

    /// Runs the command to completion.
    pub async fn run(self) -> Output {
        let mut process = Process::spawn(self.command());
        // Write errors are ignored: a command may exit without reading all of its input.
        if let Some(mut stdin) = process.stdin.take() {
            let text = self.stdin.clone();
            tokio::spawn(async move { tokio::io::AsyncWriteExt::write_all(&mut stdin, &text).await });
        }
        let status = process.wait().await;
        Output { code: status.code(), stdout: process.stdout.text(), stderr: process.stderr.text() }
    }
}

impl Output {
    /// Asserts success and returns standard output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.stdout
    }

    /// Asserts success and parses standard output as JSON lines.
    #[track_caller]
    pub fn json(self) -> Vec<Value> {
        let text = self.ok();
        let parse = |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        text.lines().map(parse).collect()
    }

    /// Asserts exit code 1, empty standard output and exactly one `error: ` line, and returns that line's
    /// text.
    #[track_caller]
    pub fn error_line(self) -> String {
        assert_eq!(self.code, Some(1), "{self:?}");
        assert_eq!(self.stdout, "", "{self:?}");
        let errors = self.stderr.lines().filter(|line| line.starts_with("error: ")).collect::<Vec<_>>();
        assert_eq!(errors.len(), 1, "expected exactly one error line: {self:?}");
        errors[0]["error: ".len()..].to_owned()
    }
}
