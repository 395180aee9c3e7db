//! The part of `bbq restore` for the backups of early formats, which `bbq_convert` reads.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use bbq_convert::{
    Archive, Choices, EarlyFormat, Error, Header, OldDirectory, TlsFiles, UnknownIds, convert,
};
use bbq_os::files::{self, PRIVATE_MODE};
use bbq_store::{BackupInfo, OpenError, RestorePolicy, StoreOptions, restore_by};
use bbq_transport::tls::{Authority, GeneratedFiles};
use clap::Args;

use crate::service::digest;

#[derive(Debug, Args)]
pub(super) struct EarlyArgs {
    /// For a backup of format 1, 3, 6 or 13: the old data directory, whose CA and tokens are copied
    #[arg(long, value_name = "DIRECTORY")]
    old_data_dir: Option<PathBuf>,
    /// For a backup of format 1, 3 or 6: forget the deduplication IDs of messages that are gone
    #[arg(long)]
    drop_deduplication_ids: bool,
}

/// The result of a restore.
pub(super) struct Restored {
    pub(super) info: BackupInfo,
    /// A sentence for each way in which the state differs from the backup's.
    pub(super) changes: Vec<String>,
    /// Whether the directory has the files with which clients can keep their CA.
    pub(super) has_old_ca: bool,
    /// The flags that the server needs for that, each after a space.
    pub(super) serve_flags: String,
}

pub(super) struct EarlyRestore {
    header: Header,
    old_directory: Option<OldDirectory>,
    unknown_ids: UnknownIds,
}

impl EarlyRestore {
    /// `None` unless `file` is a backup of an early format. Writes nothing.
    pub(super) fn prepare(file: &Path, args: &EarlyArgs) -> Result<Option<Self>> {
        let Some(header) = Header::read(file)? else {
            ensure!(
                args.old_data_dir.is_none() && !args.drop_deduplication_ids,
                "{} is not a backup of format 1, 3, 6 or 13; leave out --old-data-dir and --drop-deduplication-ids",
                file.display()
            );
            return Ok(None);
        };
        let read = |root: &PathBuf| {
            let directory = OldDirectory::read(root, header.format)?;
            if let Some(TlsFiles::Authority(text)) = &directory.tls {
                Authority::from_pem(text)
                    .map_err(|problem| anyhow!("the CA in {} {problem}", root.display()))?;
            }
            anyhow::Ok(directory)
        };
        let old_directory = args.old_data_dir.as_ref().map(read).transpose()?;
        let unknown_ids = if args.drop_deduplication_ids { UnknownIds::Drop } else { UnknownIds::Stop };
        Ok(Some(Self { header, old_directory, unknown_ids }))
    }

    pub(super) fn is_from_cluster(&self) -> bool {
        self.header.cluster_id.is_some()
            || self.old_directory.as_ref().is_some_and(|old| old.is_node_of_format_3)
    }

    /// Whether the backup or the old directory has the tokens.
    pub(super) fn has_tokens(&self) -> bool {
        self.header.format.backs_up_tokens() || self.old_directory.is_some()
    }

    /// Like [`bbq_store::restore_with`]. Blocks.
    pub(super) fn run(
        self,
        policy: &RestorePolicy<'_>,
        file: &Path,
        directory: &Path,
        options: &StoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored> {
        let lacks_tokens = policy.keeps_tokens && !self.has_tokens();
        let Self { header, old_directory, unknown_ids } = self;
        let size = std::fs::metadata(file).map_or(0, |metadata| metadata.len());
        let archive =
            Archive::open(file, header, &mut |read| progress(read, size)).map_err(to_command_error)?;
        let choices = Choices {
            keeps_tokens: policy.keeps_tokens,
            old_directory: old_directory.as_ref(),
            unknown_ids,
            now: bbq_broker::wall_clock(),
            hash_id: |text| digest::of_id(&[text]),
        };
        let tls = old_directory.as_ref().and_then(|old| old.tls.as_ref());
        // A directory that appeared without the old CA would get a new CA at its first start.
        let build = |temporary: &Path| {
            let notes = convert(&archive, &choices, temporary, options).map_err(to_command_error)?;
            if let Some(tls) = tls {
                write_tls_files(temporary, tls)?;
            }
            anyhow::Ok(notes)
        };
        let notes = restore_by(build, policy.verify, file, directory)?;
        let mut changes: Vec<_> =
            notes.iter().map(|(change, things)| format!("{change}: {}", things.join(", "))).collect();
        if old_directory.is_none() {
            let tokens = if lacks_tokens { " and the tokens, which this format's backups lack" } else { "" };
            changes.push(format!("to keep the old CA{tokens}, restore again with --old-data-dir"));
        }
        changes.push(
            "the API has changed since this format, so upgrade the client libraries and the command line too"
                .to_owned(),
        );
        let mut serve_flags = String::new();
        if let Some(TlsFiles::Certificate { .. }) = tls {
            let [certificate, key, ca] = certificate_paths(directory).map(|path| files::shell_quote(&path));
            let profile = files::shell_quote(&directory.join("client.toml"));
            serve_flags = format!(" --set tls.certificate={certificate} --set tls.key={key}");
            changes.push(format!(
                "this format did not store the key of its CA, so clients keep their CA file only with the old \
                 certificate: always serve with{serve_flags}. For the command line, use BBQ_PROFILE={profile} \
                 BBQ_CA_FILE={ca} instead of --profile"
            ));
        }
        Ok(Restored { info: archive.info(), changes, has_old_ca: tls.is_some(), serve_flags })
    }
}

fn to_command_error(error: Error) -> anyhow::Error {
    match error {
        Error::Restore(error) => error.into(),
        Error::UnknownIds { .. } => {
            anyhow!("{error}, or pass --drop-deduplication-ids if their messages will not be published again")
        }
        error => error.into(),
    }
}

/// The files of a [`TlsFiles::Certificate`]: the certificate, its key and its CA.
fn certificate_paths(directory: &Path) -> [PathBuf; 3] {
    ["old-server.pem", "old-server.key", "old-ca.pem"].map(|name| directory.join(name))
}

fn write_tls_files(directory: &Path, tls: &TlsFiles) -> Result<()> {
    let contents = match tls {
        TlsFiles::Authority(text) => vec![(GeneratedFiles::in_directory(directory).ca_key, text)],
        TlsFiles::Certificate { certificate, key, ca } => {
            certificate_paths(directory).into_iter().zip([certificate, key, ca]).collect()
        }
    };
    for (path, content) in contents {
        files::replace(&path, content, PRIVATE_MODE)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Replaces the error about a data directory of an early format by the steps that bring its data across.
pub(super) fn advise(error: anyhow::Error) -> anyhow::Error {
    let Some(OpenError::UnsupportedFormat { directory, found }) =
        error.chain().find_map(|it| it.downcast_ref())
    else {
        return error;
    };
    let Some(format) = EarlyFormat::of_directory(found.0) else { return error };
    let (old, commit) = (files::shell_quote(directory), format.commit());
    anyhow!(
        "data directory {old} has format {found}, which only a restore converts. Nothing was changed. 1. Build bbq at \
         commit {commit}. 2. With that build, run `bbq serve --data-dir {old}` and `bbq backup old.backup`, and stop \
         the server. 3. With this build, run `bbq restore old.backup --data-dir NEW --keep-tokens --old-data-dir {old}`; \
         for a cluster, add --force-new-cluster"
    )
}
