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
    pub text: String,
}

/// A server with its data in `bbq-data`, and a shell that runs in the parent directory, as the documentation
/// assumes.
pub struct DocShell {
    pub directory: TempDir,
    pub server: Server,
}

/// Reads a file by its path in the repository.
pub fn page(path: &str) -> String {
    std::fs::read_to_string(crate::root().join(path)).expect("the file exists")
}

/// Returns the `sh` blocks marked `<!-- test:NAME -->`, in order.
pub fn blocks(page: &str, name: &str) -> Vec<Block> {
    fenced(page, name, "sh")
}

/// Returns the only block in `language` that is marked `<!-- test:NAME -->`.
pub fn block(page: &str, name: &str, language: &str) -> String {
    let mut blocks = fenced(page, name, language);
    assert_eq!(blocks.len(), 1, "expected exactly one marker test:{name}");
    blocks.remove(0).text
}

fn fenced(page: &str, name: &str, language: &str) -> Vec<Block> {
    let marker = format!("<!-- test:{name} -->\n```{language}\n");
    let mut found = Vec::new();
    let mut above = String::new();
    for part in page.split(&marker) {
        if !above.is_empty() {
            let end = part.find("```").expect("a closing fence");
            let mut headings = above.lines().filter(|line| line.starts_with("##"));
            let heading = headings.next_back().unwrap_or_default().trim_start_matches('#').trim().to_owned();
            found.push(Block { heading, text: part[..end].to_owned() });
        }
        above.push_str(part);
    }
    assert!(!found.is_empty(), "no block of {language} after a marker test:{name}");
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
        Self { directory, server }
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
