//! [`LivenessFile`]: a file whose modification time shows a probe that the worker's task still runs.
//!
//! Invariant: only the worker's task touches the file. A thread of its own would go on while the runtime is frozen.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::{CallError, Error, warnings};

const VARIABLE: &str = "BBQ_LIVENESS_FILE";
const TOUCH_INTERVAL: Duration = Duration::from_secs(5);

/// Without a path, it does nothing.
pub(crate) struct LivenessFile(Option<PathBuf>);

impl LivenessFile {
    /// Creates or touches the file at `path`, or else at `BBQ_LIVENESS_FILE`. An empty path means no file.
    pub(crate) fn create(path: Option<PathBuf>) -> Result<Self, Error> {
        let path = path.or_else(|| std::env::var_os(VARIABLE).map(PathBuf::from));
        let path = path.filter(|path| !path.as_os_str().is_empty());
        if let Some(path) = &path {
            touch(path).map_err(|error| {
                Error::InvalidArgument(CallError::local(format!(
                    "cannot create the liveness file {}: {error}; set {VARIABLE} or the worker's \
                     `liveness_file` to a path in a writable directory",
                    path.display()
                )))
            })?;
        }
        Ok(Self(path))
    }

    /// Touches the file every 5 s. Logs the first of a run of failures.
    pub(crate) async fn keep_touching(self) -> Infallible {
        let Some(path) = self.0 else { std::future::pending::<!>().await };
        let mut is_failing = false;
        loop {
            tokio::time::sleep(TOUCH_INTERVAL).await;
            match touch(&path) {
                Ok(()) => is_failing = false,
                Err(_) if is_failing => {}
                Err(error) => {
                    is_failing = true;
                    warnings::warn(&format!("cannot touch the liveness file {}: {error}", path.display()));
                }
            }
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "a probe compares the file's time with the wall clock")]
fn touch(path: &Path) -> io::Result<()> {
    File::options().write(true).create(true).truncate(false).open(path)?.set_modified(SystemTime::now())
}
