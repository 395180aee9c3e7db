//! Verifying the journal: segments follow one another, records are whole, entries decode, and it reaches from the checkpoint on.

use std::fs;
use std::path::Path;

use bbq_types::LogId;

use super::{CheckProgress, NOTHING, Report};
use crate::OpenError;
use crate::error::Context;
use crate::journal::{self, Survey};

const LOOK: &str =
    "nothing after a power cut or a kill, when nothing confirmed is in it; otherwise a backup may have more";
const REMOVE: &str = "remove it when nobody wants to look into it any more";

/// Verifies the journal behind the checkpoint of entry `applied`, if that is known.
pub(super) fn check(
    directory: &Path,
    applied: Option<LogId>,
    report: &mut Report,
    progress: &mut CheckProgress<'_>,
) -> Result<(), OpenError> {
    kept_aside(directory, report)?;
    let survey = match journal::survey(directory, applied.map(|applied| applied.index)) {
        Ok(survey) => survey,
        Err(error) => return report.note(error),
    };
    let Survey { last, torn, useless, replay } = survey;
    report.last = last;
    if let Some((file, from, until)) = torn {
        let what = format!("{} bytes behind the last whole entry are no whole entry", until - from);
        report.left(&file, format!("byte {from}"), what, LOOK);
    }
    for file in useless {
        report.left(&file, "the file".to_owned(), "it has no entry that a start would read", NOTHING);
    }
    if let Some(applied) = applied.filter(|applied| applied.index > last.index) {
        let what = format!(
            "it ends at entry {}, but the state files hold entry {}, which it had when they were written",
            last.index, applied.index
        );
        report.damaged(directory, format!("entry {}", last.index + 1), what);
    }
    for entry in replay {
        if let Err(error) = entry {
            return report.note(error);
        }
        report.entries += 1;
    }
    progress.add(super::bytes(directory)?);
    Ok(())
}

/// Torn tails of earlier starts.
fn kept_aside(directory: &Path, report: &mut Report) -> Result<(), OpenError> {
    for entry in fs::read_dir(directory).context("list", directory)? {
        let path = entry.context("list", directory)?.path();
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.starts_with("torn-") {
            report.left(&path, "the file".to_owned(), "a torn tail that an earlier start cut off", REMOVE);
        } else if path.extension().is_none_or(|ending| ending != "seg")
            && !journal::is_free_segment(&path)
            && !journal::NODE_FILES.contains(&name.as_str())
        {
            report.left(&path, "the file".to_owned(), "it is not one of the journal's", REMOVE);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_is_told_to_remove_what_a_node_needs() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["vote", "charter-0", "charter-1", "0000000000000001.seg", "1.free", "notes.txt"] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let mut report = Report::default();
        kept_aside(directory.path(), &mut report).unwrap();
        let files: Vec<_> = report.leftovers.items.iter().filter_map(|it| it.file.file_name()).collect();
        assert_eq!(files, ["notes.txt"]);
    }
}
