//! Finds the commit that BBQ's binary was built from, so that the page names no other.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::settings::{PUBLISHED_DIRECTORY, Settings};

/// Returns `None` if the commit is unknown, which is an error for the page that the project publishes.
pub fn commit_of_binary(settings: &Settings) -> Result<Option<String>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tools/provenance");
    let checked = Command::new(script).arg("check").arg(&settings.bbq).output();
    let checked = checked.context("cannot run tools/provenance")?;
    if checked.status.success() {
        return Ok(Some(String::from_utf8_lossy(&checked.stdout).trim().to_owned()));
    }
    ensure!(
        settings.out != Path::new(PUBLISHED_DIRECTORY),
        "{}To measure anyway, write a page that names no commit: --out DIRECTORY",
        String::from_utf8_lossy(&checked.stderr)
    );
    Ok(None)
}
