//! Checks the file permissions of files that contain secrets.
//!
//! The server tightens the mode of files that it created, and only verifies files that the operator provides.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};

const GROUP_AND_OTHER_BITS: u32 = 0o077;
const GROUP_AND_OTHER_WRITE_BITS: u32 = 0o022;

/// Removes access for everyone but the file's owner, and logs a warning if others had any access.
pub(super) fn restrict_to_owner(path: &Path) -> anyhow::Result<()> {
    let Some(mode) = file_mode(path) else { return Ok(()) };
    if mode & GROUP_AND_OTHER_BITS == 0 {
        return Ok(());
    }
    let shown_path = path.display();
    let result = fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHER_BITS));
    result.with_context(|| {
        format!("other users can access {shown_path}, which holds secrets; run `chmod 600 {shown_path}`")
    })?;
    let read_or_written = if mode & GROUP_AND_OTHER_WRITE_BITS == 0 { "read" } else { "written" };
    tracing::warn!(
        file = %shown_path,
        mode = format!("{mode:o}"),
        "other users could have {read_or_written} this file, so its mode was restricted; if you do not \
         trust them, review `bbq token list` and replace the tokens"
    );
    Ok(())
}

/// Rejects a configured key that other users can write.
pub(super) fn verify_key_permissions(path: &Path) -> anyhow::Result<()> {
    let shown_path = path.display();
    match file_mode(path) {
        Some(mode) if mode & GROUP_AND_OTHER_WRITE_BITS != 0 => {
            bail!(
                "{shown_path} (tls.key) is writable by other users; verify it, then run \
                 `chmod go-w {shown_path}`"
            )
        }
        Some(_) | None => Ok(()),
    }
}

/// Returns `None` if the file is missing. The code that reads the file reports that error.
fn file_mode(path: &Path) -> Option<u32> {
    fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| file.permissions().mode() & 0o777)
}
