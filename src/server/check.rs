//! The part of `bbq check` that verifies the files outside the store: certificates, tokens and the profile.

use std::path::{Path, PathBuf};

use bbq_client::Profile;
use bbq_store::check::{Finding, Report};

use super::first_start::{PROFILE, TOKENS};
use crate::middleware::tokens::{TokenFileError, TokenTable};
use crate::transport::tls::{GENERATED_ADVICE, IdentityError, verify_generated};

const PROFILE_ADVICE: &str = "correct it, or put a copy of it back";

/// Adds any problems with these files to `report`. Read-only and blocking.
pub fn check(directory: &Path, report: &mut Report) {
    if let Err(error) = verify_generated(directory) {
        let (file, what) = match error {
            IdentityError::Damaged { path, reason } => (path, reason),
            other => (directory.to_owned(), other.to_string()),
        };
        report.add(finding(file, what, GENERATED_ADVICE));
    }
    match TokenTable::open(&directory.join(TOKENS)) {
        Ok(_) => {}
        Err(TokenFileError::Corrupt { path, reason }) => {
            report.add(finding(path, reason, TokenFileError::ADVICE));
        }
        Err(TokenFileError::Read { path, error }) => {
            report.add(finding(path, error.to_string(), TokenFileError::ADVICE));
        }
    }
    let profile = directory.join(PROFILE);
    if profile.exists()
        && let Err(error) = Profile::load(&profile)
    {
        report.add(finding(profile, error.to_string(), PROFILE_ADVICE));
    }
}

fn finding(file: PathBuf, what: String, advice: &'static str) -> Finding {
    // The report prints the path separately.
    let what = what.strip_prefix(&format!("{}: ", file.display())).map(str::to_owned).unwrap_or(what);
    Finding { file, location: "the file".to_owned(), problem: what, advice }
}
