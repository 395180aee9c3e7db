//! `bbq check`: verifies a stopped server's data directory.
//!
//! Damage makes it fail. Harmless leftovers are reported, but are not a failure.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use bbq_cli::GlobalArgs;
use bbq_cli::output::{Output, byte_progress_bar};
use bbq_cli::record::count_with_noun;
use bbq_store::check::{Finding, Findings, Report, check_and_replay};
use clap::Args;
use serde_json::{Value, json};

use crate::server;

#[derive(Debug, Args)]
pub(super) struct Check {
    /// The data directory; the server must be stopped
    #[arg(value_name = "DIR")]
    pub(super) data_dir: PathBuf,
}

impl Check {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let path = self.data_dir.clone();
        let checked = tokio::task::spawn_blocking(move || {
            let bar = byte_progress_bar();
            let progress = |read, total| {
                bar.set_length(total);
                bar.set_position(read);
            };
            let report = check_and_replay(&path, progress, bbq_raft::first_failing_entry);
            bar.finish_and_clear();
            report.map(|mut report| {
                server::check(&path, &mut report);
                report
            })
        });
        let report = checked.await.context("the check failed")??;
        // The remedies for damage would discard intact data.
        let denied = rustix::io::Errno::ACCESS.to_string();
        if let Some(finding) = report.damage.items.iter().find(|it| it.problem.contains(&denied)) {
            bail!(
                "cannot check {}: {denied}; the data directory and all its files must belong to the server's user",
                finding.file.display()
            );
        }
        let mut output = Output::new(global);
        for (kind, title, findings) in
            [("damage", "DAMAGED", &report.damage), ("leftover", "left over", &report.leftovers)]
        {
            for finding in &findings.items {
                output.print_result(finding_text(title, finding), &finding_json(kind, finding))?;
            }
        }
        let directory = self.data_dir.display();
        output.print_result(
            summary_text(&report, &directory.to_string()),
            &summary_json(&report, &directory.to_string()),
        )?;
        let Findings { count, .. } = report.damage;
        if count > 0 {
            bail!(
                "{directory} is damaged in {count} {places}; the lines above give a remedy for each",
                places = if count == 1 { "place" } else { "places" }
            );
        }
        Ok(())
    }
}

fn finding_text(title: &str, Finding { file, location, problem, advice }: &Finding) -> String {
    format!("{title}: {}, {location}: {problem}; {advice}", file.display())
}

fn finding_json(kind: &str, Finding { file, location, problem, advice }: &Finding) -> Value {
    let file = file.display().to_string();
    json!({ "kind": kind, "file": file, "location": location, "problem": problem, "advice": advice })
}

fn summary_text(report: &Report, directory: &str) -> String {
    let Report { applied, last, queues, messages, chunks, entries, damage, leftovers, .. } = report;
    let verdict = if damage.count == 0 { "no damage" } else { "DAMAGED" };
    format!(
        "{directory}: {verdict}; {}, {} in {} at entry {}, {} in the journal up to {} of term {}, \
         {} left over",
        count_with_noun(*queues, "queue"),
        count_with_noun(*messages, "message"),
        count_with_noun(*chunks, "chunk"),
        applied.index,
        count_with_noun(*entries, "entry"),
        last.index,
        last.term,
        leftovers.count
    )
}

fn summary_json(report: &Report, directory: &str) -> Value {
    json!({
        "kind": "summary",
        "data_dir": directory,
        "applied_index": report.applied.index,
        "last_index": report.last.index,
        "last_term": report.last.term,
        "queues": report.queues,
        "messages": report.messages,
        "chunks": report.chunks,
        "journal_entries": report.entries,
        "damage": report.damage.count,
        "leftovers": report.leftovers.count,
    })
}
