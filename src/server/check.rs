//! The part of `bbq check` that verifies the files outside the store: the identity, the certificates and the
//! profile. It also verifies the contents of the cluster configuration, which are opaque to the store.

use std::path::{Path, PathBuf};

use bbq_client::Profile;
use bbq_raft::ClusterConfig;
use bbq_store::MirroredFile;
use bbq_store::check::{Finding, Report};
use bbq_transport::tls::{AUTHORITY_ADVICE, GeneratedFiles, IdentityError};
use prost::Message as _;

use super::advice::DirectoryOwner;
use super::first_start::PROFILE_FILE;
use crate::cluster::{IDENTITY_ADVICE, NodeIdentity};

const DERIVED_ADVICE: &str = "start the server, which writes that file again from its CA";
const PROFILE_ADVICE: &str = "correct it, or delete it and get a new one with `bbq token recover`";

/// Adds any problems with these files to `report`, and the remedy to the store's findings. Read-only and
/// blocking.
pub fn check(directory: &Path, report: &mut Report) {
    check_cluster_config(directory, report);
    let owner = DirectoryOwner::of(directory);
    for finding in report.damage.items.iter_mut().filter(|finding| finding.advice.is_empty()) {
        finding.advice = owner.damage_advice();
    }
    check_identity(directory, report);
    if let Err(error) = GeneratedFiles::in_directory(directory).verify() {
        report.add(match error {
            IdentityError::Damaged { path, reason } => file_finding(path, reason, DERIVED_ADVICE),
            IdentityError::Authority { path, reason } => file_finding(path, reason, AUTHORITY_ADVICE),
            other => {
                file_finding(directory.to_owned(), other.to_string(), "check the disk and the permissions")
            }
        });
    }
    let profile = directory.join(PROFILE_FILE);
    if profile.exists()
        && let Err(error) = Profile::load(&profile)
    {
        report.add(file_finding(profile, error.to_string(), PROFILE_ADVICE));
    }
}

/// Reports a cluster configuration that does not decode, or is older than the checkpoint.
fn check_cluster_config(directory: &Path, report: &mut Report) {
    let required = report.config_index;
    let problem = match report.cluster_config.clone().map(ClusterConfig::decode) {
        Some(Ok(config)) if config.index < required => {
            format!(
                "it ends at entry {}, but the checkpoint covers a change at entry {required}",
                config.index
            )
        }
        Some(Err(error)) => error.to_string(),
        Some(Ok(_)) | None => return,
    };
    report.add(file_finding(directory.join("journal/config-0"), problem, ""));
}

fn check_identity(directory: &Path, report: &mut Report) {
    let path = NodeIdentity::path(directory);
    let problem = match MirroredFile::inspect(&path) {
        Ok(found) if found.value.is_none() && bbq_store::has_cluster_config(directory) => {
            "both copies are missing".to_owned()
        }
        Ok(found) => {
            if let Some(copy) = &found.bad_copy {
                report.add_bad_copy(copy);
            }
            return;
        }
        Err(error) => error.to_string(),
    };
    report.add(file_finding(path, problem, IDENTITY_ADVICE));
}

fn file_finding(file: PathBuf, problem: String, advice: &'static str) -> Finding {
    // The report prints the path separately.
    let problem =
        problem.strip_prefix(&format!("{}: ", file.display())).map(str::to_owned).unwrap_or(problem);
    Finding { file, location: "the file".to_owned(), problem, advice }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_older_than_the_checkpoint_is_damage() {
        let config = ClusterConfig { index: 7, ..ClusterConfig::default() };
        for (config_index, findings) in [(7, 0), (8, 1)] {
            let cluster_config = Some(config.encode_to_vec().into());
            let mut report = Report { config_index, cluster_config, ..Report::default() };
            check_cluster_config(Path::new("data"), &mut report);
            assert_eq!(report.damage.count, findings);
        }
    }
}
