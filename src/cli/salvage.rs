//! `bbq salvage`: writes a backup of a stopped server, up to a journal entry that is lost or cannot be applied.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use bbq_cli::GlobalArgs;
use bbq_cli::output::Output;
use bbq_os::files::{PRIVATE_MODE, PartialFile};
use bbq_raft::replica::RecoveryError;
use bbq_store::StoreOptions;
use clap::Args;
use serde_json::json;

use crate::cluster::NodeIdentity;
use crate::config::{AvailableMemory, Memory};

#[derive(Debug, Args)]
pub(super) struct Salvage {
    /// The data directory; the server must be stopped. Its data stays as it is
    #[arg(value_name = "DIR")]
    pub(super) data_dir: PathBuf,
    /// The backup file to create, for `bbq restore`
    file: PathBuf,
    /// Leave out the entries from this index on [default: the first that cannot be applied]
    #[arg(long, value_name = "INDEX")]
    before: Option<u64>,
}

/// The journal entries that a backup covers.
struct Saved {
    last_saved: u64,
    last_in_journal: u64,
    /// `None` if the journal has no mark.
    last_durable: Option<u64>,
}

impl Salvage {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        bbq_store::check_format_version(&self.data_dir)?;
        let file = self.file.display().to_string();
        ensure!(!self.file.exists(), "{file} exists; choose another name");
        let saved = tokio::task::spawn_blocking(move || {
            self.save(self.before.unwrap_or(u64::MAX)).or_else(|error| match error.downcast_ref() {
                Some(RecoveryError::BadEntry { id, .. }) => self.save(id.index),
                _ => Err(error),
            })
        });
        let Saved { last_saved, last_in_journal, last_durable } =
            saved.await.context("the salvage failed")??;
        let left_out = last_in_journal.max(last_durable.unwrap_or(0)) - last_saved;
        let loss = match last_durable {
            None => " The journal's mark is missing, so an unknown number of further entries may be lost.",
            Some(last) if last > last_in_journal => " The journal has lost its end, with any messages in it.",
            Some(_) => "",
        };
        let text = format!(
            "{file} has the state up to entry {last_saved}; later entries left out: {left_out}.{loss} `bbq restore` \
             makes a data directory of it"
        );
        let record = json!({"file": file, "applied_index": last_saved, "entries_left_out": left_out, "durable_index": last_durable});
        Output::new(global).print_result(text, &record)
    }

    /// Blocks.
    fn save(&self, before: u64) -> Result<Saved> {
        let mut options =
            StoreOptions { scrub_bytes_per_second: 0, accepts_lost_tail: true, ..StoreOptions::default() };
        options.fit(Memory::Auto.budget(AvailableMemory::detect()));
        let cannot_write = || format!("cannot write {}", self.file.display());
        let mut output = PartialFile::create(&self.file, PRIVATE_MODE).with_context(cannot_write)?;
        let copy = bbq_store::ScratchCopy::create(&self.data_dir, &options)?;
        let cluster_id = NodeIdentity::load(&self.data_dir)?.map_or(0, |identity| identity.cluster);
        let opened = bbq_store::open(copy.path(), &options)?;
        let last_in_journal = opened.journal.last_id().index;
        let salvage = bbq_raft::Salvage { before, cluster_id, created_at: bbq_broker::wall_clock() };
        let last_saved = bbq_raft::save_state(opened, salvage, output.file())?.index;
        ensure!(
            last_saved < before,
            "the last checkpoint already covers the entries up to {last_saved}; pass a higher index to --before"
        );
        output.file().sync_all().and_then(|()| output.persist_new()).with_context(cannot_write)?;
        Ok(Saved { last_saved, last_in_journal, last_durable: copy.durable_index()? })
    }
}
