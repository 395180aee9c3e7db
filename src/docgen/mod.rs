//! The unit tests that generate pages of `docs/` from the source.
//!
//! Such a test fails if its page is stale. With `UPDATE_DOCS=1` it rewrites the page instead.

mod errors;
mod limits;
mod metrics;

use std::fs;
use std::path::{Path, PathBuf};

/// The root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All Rust files below `directory`.
pub(crate) fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.flat_map(|path| if path.is_dir() { rust_files(&path) } else { vec![path] });
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// The Rust files of the server: `src/` and `crates/`, without tests and the CLI, which is a client.
pub(crate) fn server_files() -> Vec<PathBuf> {
    let is_server = |path: &PathBuf| {
        let mut parts = path.strip_prefix(root()).unwrap().iter().map(|part| part.to_str().unwrap());
        !parts.any(|part| ["cli", "docgen", "tests", "tests.rs"].contains(&part))
    };
    ["src", "crates"].iter().flat_map(|name| rust_files(&root().join(name))).filter(is_server).collect()
}

/// Asserts that the file `page`, relative to [`root`], equals `expected`. Writes it if `UPDATE_DOCS` is set.
pub(crate) fn check_or_update(page: &str, expected: &str) {
    let path = root().join(page);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, expected).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == expected,
        "{page} is stale; run `UPDATE_DOCS=1 cargo test --lib page_is_current`"
    );
}
