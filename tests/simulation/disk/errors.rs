//! Injected I/O errors: one operation fails, or every operation from some point on.
//!
//! Retrying after an I/O error is a bug, because the kernel may have dropped the data. The injector therefore
//! records any further operation on a target that has failed.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use super::Op;

/// A planned I/O error.
#[derive(Clone, Copy, Debug)]
pub struct ErrorPlan {
    /// The type of operation to count; `None` for all.
    pub of: Option<Op>,
    /// Which of the counted operations fails, starting at 1.
    pub at: u64,
    /// Whether all later operations fail too.
    pub persistent: bool,
    pub error_kind: ErrorKind,
}

/// The error that a failed operation returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// ENOSPC.
    Full,
    /// EIO.
    Io,
}

/// An operation that failed with an injected error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedOp {
    pub kind: Op,
    pub path: PathBuf,
    pub error_kind: ErrorKind,
}

/// The object of an operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    File(u64),
    Directory(PathBuf),
    /// One directory entry.
    Name(PathBuf),
    Rows,
}

#[derive(Debug, Default)]
pub(super) struct ErrorInjector {
    planned: Option<ErrorPlan>,
    first: Option<FailedOp>,
    /// The targets on which an operation has failed.
    failed_targets: BTreeSet<Target>,
    retried: Option<String>,
}

impl ErrorKind {
    pub fn error(self) -> io::Error {
        io::Error::from_raw_os_error(match self {
            Self::Full => 28,
            Self::Io => 5,
        })
    }
}

impl FailedOp {
    /// Whether the message `error` names this failure's directory and cause.
    pub fn is_reported_by(&self, error: &str) -> bool {
        let reason = self.error_kind.error().to_string();
        let path = if self.kind == Op::SyncDirectory { Some(&*self.path) } else { self.path.parent() };
        error.contains(&reason) && path.is_some_and(|path| error.contains(&*path.to_string_lossy()))
    }
}

impl ErrorInjector {
    pub(super) fn plan(&mut self, plan: ErrorPlan) {
        self.planned = Some(plan);
    }

    pub(super) fn first(&self) -> Option<&FailedOp> {
        self.first.as_ref()
    }

    /// Describes the first operation on a target that had already failed.
    pub(super) fn retried(&self) -> Option<&String> {
        self.retried.as_ref()
    }

    /// Counts an operation, and returns its error if it must fail.
    pub(super) fn next_error(&mut self, kind: Op, target: &Target) -> Option<ErrorKind> {
        if self.failed_targets.contains(target) && self.retried.is_none() {
            self.retried = Some(format!("{kind:?} of {target:?} after an error"));
        }
        let plan = self.planned.as_mut().filter(|plan| plan.of.is_none_or(|of| of == kind))?;
        plan.at = plan.at.saturating_sub(1);
        if plan.at > 0 {
            return None;
        }
        let ErrorPlan { persistent, error_kind, .. } = *plan;
        self.planned = persistent.then_some(ErrorPlan { of: None, at: 0, persistent, error_kind });
        Some(error_kind)
    }

    /// Records an error that the caller was told about.
    pub(super) fn record(&mut self, target: Target, failed_op: FailedOp) {
        // Operations on directory entries are not tracked as retries.
        if !matches!(target, Target::Name(_)) {
            self.failed_targets.insert(target);
        }
        self.first.get_or_insert(failed_op);
    }
}
