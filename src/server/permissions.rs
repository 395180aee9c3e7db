//! Checks the file permissions of files that contain secrets.
//!
//! The server tightens the mode of files that it created, and only verifies files that the operator provides.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};

/// All mode bits of the group and of others.
const SHARED: u32 = 0o077;
/// The write bits of the group and of others.
const WRITABLE: u32 = 0o022;

/// Removes access for everyone but the owner, and warns if there was any.
pub(super) fn restrict(path: &Path) -> anyhow::Result<()> {
    let Some(mode) = mode(path) else { return Ok(()) };
    if mode & SHARED == 0 {
        return Ok(());
    }
    let named = path.display();
    let restricted = fs::set_permissions(path, Permissions::from_mode(mode & !SHARED));
    restricted.with_context(|| {
        format!("other users can access {named}, which holds secrets; run `chmod 600 {named}`")
    })?;
    let done = if mode & WRITABLE == 0 { "read" } else { "written" };
    tracing::warn!(
        file = %named,
        mode = format!("{mode:o}"),
        "other users could have {done} this file, so its mode was restricted; if you do not trust them, \
         review `bbq token list` and replace the tokens"
    );
    Ok(())
}

/// Rejects a configured key that other users can write.
pub(super) fn verify_key(path: &Path) -> anyhow::Result<()> {
    let named = path.display();
    match mode(path) {
        Some(mode) if mode & WRITABLE != 0 => {
            bail!("{named} (tls.key) is writable by other users; verify it, then run `chmod go-w {named}`")
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns `None` if the file is missing, which the code that reads it reports.
fn mode(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| file.permissions().mode() & 0o777)
}
