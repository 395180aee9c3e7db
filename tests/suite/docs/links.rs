//! Checks the Markdown documentation: relative links resolve, and code blocks are covered by a test.
//!
//! External links are not followed, so that the test needs no network.

use std::fs;
use std::path::{Path, PathBuf};

use bbq_harness::root;

#[test]
fn relative_links_resolve() {
    let pages = pages();
    assert!(pages.contains(&root().join("docs/guides/retry.md")), "found only {pages:?}");
    let broken: Vec<_> = pages.iter().flat_map(|page| broken_links(page, &read(page))).collect();
    assert!(broken.is_empty(), "{}", broken.join("\n"));
}

/// Each code block must follow the marker of the test that runs it.
#[test]
fn every_code_block_has_a_test_marker() {
    let is_marker = |marker: &str| {
        let name = marker.strip_prefix("<!-- test:").and_then(|rest| rest.strip_suffix(" -->"));
        // `elsewhere` marks a block that CI runs, `client` one that a client's own tests or runner do,
        // `deploy` one that deploy/tests does, and `guide` one that tests/release does.
        let known = [
            "run",
            "quick-start",
            "cluster",
            "elsewhere",
            "client",
            "deploy",
            "grpcurl",
            "buf",
            "session",
            "buf.gen.yaml",
            "cpp",
            "cpp-output",
            "prometheus",
            "keys",
            "guide",
        ];
        name.is_some_and(|name| {
            let is_sqs_client = root().join("tests/sqs/clients").join(name).join("prepare").exists();
            known.contains(&name) || is_sqs_client || name.starts_with("worker ") || name.starts_with("file ")
        })
    };
    let unmarked = |page: &PathBuf| {
        let text = read(page);
        let lines: Vec<&str> = text.lines().collect();
        let pairs = lines
            .windows(2)
            .filter(|pair| pair[1].starts_with("```") && pair[1].len() > 3 && !is_marker(pair[0]));
        pairs.map(|pair| format!("{}: {} {}", page.display(), pair[0], pair[1])).collect::<Vec<_>>()
    };
    let unmarked: Vec<String> = pages().iter().flat_map(unmarked).collect();
    assert!(unmarked.is_empty(), "{}", unmarked.join("\n"));
}

#[test]
fn broken_links_are_detected() {
    let page = root().join("README.md");
    let text = "# A heading, and `code`\n\
                [file](Cargo.toml) [web](https://example.com/x) [here](#a-heading-and-code)";
    assert_eq!(broken_links(&page, text), Vec::<String>::new());
    for broken in ["[file](docs/nowhere.md)", "[heading](#nowhere)", "[both](README.md#nowhere-at-all)"] {
        assert_eq!(broken_links(&page, broken).len(), 1, "{broken}");
    }
}

fn broken_links(page: &Path, text: &str) -> Vec<String> {
    let resolves = |target: &str| {
        let (file, heading) = target.split_once('#').unwrap_or((target, ""));
        let path = page.parent().expect("a page is in a directory").join(file);
        let path = if file.is_empty() { page.to_owned() } else { path };
        let file_exists = path.exists();
        let text =
            if file.is_empty() { text.to_owned() } else { fs::read_to_string(&path).unwrap_or_default() };
        file_exists && (heading.is_empty() || headings(&text).any(|anchor| anchor == heading))
    };
    links(text)
        .filter(|target| !target.contains("://") && !resolves(target))
        .map(|target| format!("{}: ({target}) is a broken link", page.display()))
        .collect()
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    // Code is skipped, because a generic call in Go looks like a link.
    let prose = text.split("\n```").step_by(2);
    prose
        .flat_map(|text| text.split('`').step_by(2))
        .flat_map(|text| text.split("](").skip(1))
        .filter_map(|rest| rest.split_once(')'))
        .map(|(target, _)| target)
}

/// Returns the anchor of each heading: lower case, spaces replaced by dashes, punctuation removed.
fn headings(text: &str) -> impl Iterator<Item = String> {
    let anchor = |line: &str| {
        let text = line.trim_start_matches('#').trim().to_lowercase();
        text.chars()
            .filter_map(|c| match c {
                ' ' => Some('-'),
                c if c.is_alphanumeric() || c == '-' || c == '_' => Some(c),
                _ => None,
            })
            .collect()
    };
    text.lines().filter(|line| line.starts_with('#')).map(anchor)
}

/// The pages in the root, in `docs/` and in its folders.
fn pages() -> Vec<PathBuf> {
    let docs = root().join("docs");
    let folders = entries(&docs).into_iter().filter(|path| path.is_dir());
    [root().to_owned(), docs.clone()]
        .into_iter()
        .chain(folders)
        .flat_map(|directory| entries(&directory))
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("the repository can be read");
    entries.map(|entry| entry.expect("the repository can be read").path()).collect()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
