//! Runs the commands in the documentation verbatim, except that the address is replaced by the test server's.

use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::command::{Output, bbq_path, binary};
use super::process::Process;
use super::server::{Server, Setup};

/// The default address, as the documentation prints it.
const DEFAULT_ADDRESS: &str = "localhost:6789";

/// Echoed after each block, to split the output by block.
const SEPARATOR: &str = "---- the next block ----";

/// A fenced code block.
pub struct Block {
    /// The nearest heading above the block.
    pub heading: String,
    /// The NAME of the `<!-- test:NAME -->` above the block.
    pub marker: String,
    pub text: String,
}

/// A server with its data in `bbq-data`, and a shell that runs in the parent directory, as the documentation
/// assumes.
pub struct DocShell {
    // Dropped first: a running server would create files while `directory` is being removed.
    pub server: Server,
    pub directory: TempDir,
}

/// Reads a file by its path in the repository.
pub fn page(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(crate::root().join(path)).expect("the file exists")
}

/// Returns the blocks marked `<!-- test:MARKER -->`, in order. Panics if there are none.
pub fn blocks(page: &str, marker: &str) -> Vec<Block> {
    let mut blocks = marked_blocks(page);
    blocks.retain(|block| block.marker == marker);
    assert!(!blocks.is_empty(), "no block after a marker test:{marker}");
    blocks
}

/// Returns the text of the only block marked `<!-- test:MARKER -->`.
pub fn block(page: &str, marker: &str) -> String {
    let mut blocks = blocks(page, marker);
    assert_eq!(blocks.len(), 1, "expected exactly one marker test:{marker}");
    blocks.remove(0).text
}

/// Returns all blocks that have a marker, in order.
pub fn marked_blocks(page: &str) -> Vec<Block> {
    let mut found = Vec::new();
    let mut heading = "";
    let mut lines = page.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        if line.starts_with("##") {
            heading = line.trim_start_matches('#').trim();
        } else if let Some(marker) =
            line.strip_prefix("<!-- test:").and_then(|rest| rest.strip_suffix(" -->\n"))
            && lines.next_if(|line| line.starts_with("```")).is_some()
        {
            let text = lines.by_ref().take_while(|line| !line.starts_with("```")).collect();
            found.push(Block { heading: heading.to_owned(), marker: marker.to_owned(), text });
        }
    }
    found
}

/// The path of a third-party tool, which `make test-interop` installs and passes as `BBQ_TEST_<NAME>`.
pub fn tool(name: &str) -> PathBuf {
    let variable = format!("BBQ_TEST_{}", name.to_uppercase());
    let path = std::env::var_os(&variable).map(PathBuf::from).filter(|path| path.is_file());
    path.unwrap_or_else(|| panic!("{name} is missing: run `make test-interop`, or name it with {variable}"))
}

impl DocShell {
    pub async fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let setup = Setup::at(&directory.path().join("bbq-data"));
        let server = setup.args(&["--set", "web.listen=127.0.0.1:0"]).start().await;
        Self { server, directory }
    }

    fn shell(&self, script: &str, tools: &[&str]) -> Process {
        let address = format!("localhost:{}", self.server.address.port());
        let mut directories = vec![bbq_path().parent().expect("a program is in a directory").to_owned()];
        directories.extend(
            tools.iter().map(|name| tool(name).parent().expect("a tool is in a directory").to_owned()),
        );
        let path = std::env::var_os("PATH").unwrap_or_default();
        directories.extend(std::env::split_paths(&path));
        let path = std::env::join_paths(directories).expect("valid PATH entries");
        // Use a file, because a failing test prints the whole command line.
        let file = self.directory.path().join("commands.sh");
        std::fs::write(&file, script.replace(DEFAULT_ADDRESS, &address)).expect("the script is written");
        let mut command = binary(Path::new("sh"));
        command.args(["-e", "-u"]).arg(&file).current_dir(self.directory.path()).env("PATH", path);
        let mut process = Process::spawn(command);
        process.close_stdin();
        process
    }

    /// Runs `script` in one shell, with `tools` on the `PATH`.
    pub async fn run(&self, script: &str, tools: &[&str]) -> Output {
        let mut process = self.shell(script, tools);
        let status = process.wait().await;
        Output { code: status.code(), stdout: process.stdout.text(), stderr: process.stderr.text() }
    }

    /// Runs `blocks` in one shell and returns each block's heading and output.
    pub async fn run_blocks(&self, blocks: &[Block], tools: &[&str]) -> Vec<(String, String)> {
        let script =
            blocks.iter().map(|block| format!("{}echo '{SEPARATOR}'\n", block.text)).collect::<String>();
        let mut process = self.shell(&script, tools);
        // Each block gets its own timeout.
        for (number, block) in blocks.iter().enumerate() {
            let done = |seen: &str| seen.matches(SEPARATOR).count() > number;
            process.stdout.until(&format!("the end of {:?}", block.heading), done).await;
        }
        assert_eq!(process.wait().await.code(), Some(0), "{process:?}");
        let printed = process.stdout.text();
        let headings = blocks.iter().map(|block| block.heading.clone());
        headings.zip(printed.split(SEPARATOR).map(ToOwned::to_owned)).collect()
    }

    /// Returns the queue's ready and leased counts.
    pub async fn counts(&self, queue: &str) -> (u64, u64) {
        let shown = self.server.run(&["queue", "show", queue, "--json"]).await.json().remove(0);
        let count = |name: &str| shown[name].as_u64().expect("a count");
        (count("ready"), count("leased"))
    }
}
