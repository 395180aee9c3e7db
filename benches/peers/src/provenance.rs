//! Finds how BBQ's binary was built, so that the page names no other build.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::settings::Settings;

/// The origin of a binary.
pub struct Build {
    pub commit: String,
    /// The command that built it, such as `make release`.
    pub command: String,
}

/// Returns `None` if the build is unknown, which is an error for a page that the project publishes.
pub fn build_of_binary(settings: &Settings) -> Result<Option<Build>> {
    match ask("check", &settings.bbq) {
        Ok(commit) => Ok(Some(Build { commit, command: ask("build", &settings.bbq)? })),
        Err(error) if settings.is_published() => {
            bail!("{error}To measure anyway, write a page that names no commit: --out PAGE")
        }
        Err(_) => Ok(None),
    }
}

fn ask(question: &str, binary: &Path) -> Result<String> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tools/provenance");
    let answer = Command::new(script).arg(question).arg(binary).output();
    let answer = answer.context("cannot run tools/provenance")?;
    ensure!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
    Ok(String::from_utf8_lossy(&answer.stdout).trim().to_owned())
}
