//! `bbq restore`: creates a data directory from a backup.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bbq_cli::output::{Output, byte_progress_bar, print_stderr};
use bbq_cli::{GlobalArgs, backup_json};
use bbq_os::files::{self, Content, Origin};
use bbq_store::{RestoreError, RestorePolicy, backup_cluster_id, restore_with};
use clap::Args;

use super::restore_early::{EarlyArgs, EarlyRestore, Restored};
use crate::config::{self, Config, ConfigError, Override};
use crate::server::{self, DirectoryOwner};

const SEPARATE_SYSTEM: &str = "the restored server is a separate system that delivers the backup's messages \
    again. While the old cluster lives, it must not use a node's address or the cluster's certificates";

const NO_CA_FOR_CLUSTER: &str = "warning: a backup has no CA, and the first start decides which one the server \
    gets. To get the cluster back with its clients' CA, make that start with the nodes' usual settings, including \
    tls.ca_file and cluster.peers, and give the other nodes empty directories";

const NO_CA_FOR_SERVER: &str = "warning: a backup has no CA; make the first start with the same tls.ca_file or, if \
    the server generated its CA, copy its ca.key into the directory before. Otherwise all clients need the new ca.pem";

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file created by `bbq backup`
    file: PathBuf,
    /// The data directory to create; it must be new or empty
    #[arg(long, value_name = "DIRECTORY", value_parser = config::path)]
    data_dir: PathBuf,
    /// Keep the backup's tokens; those that were revoked after the backup become valid again
    #[arg(long)]
    keep_tokens: bool,
    /// Restore a cluster's backup as a new, separate system; a damaged node needs no backup
    #[arg(long)]
    force_new_cluster: bool,
    /// The memory that the restored server will have, such as 512MiB [default: as for `bbq serve`]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// The server's configuration file; not read with --memory [default: ./bbq.toml if it exists]
    #[arg(long, value_name = "FILE", env = "BBQ_CONFIG")]
    config: Option<PathBuf>,
    /// Verify only the checksums, as a last resort; the restored server may fail to start
    #[arg(long)]
    skip_trial_start: bool,
    #[command(flatten)]
    early: EarlyArgs,
    /// The server's settings, if `drop_privileges` has loaded them.
    #[arg(skip)]
    loaded_config: Option<Box<Config>>,
}

impl Restore {
    /// Keeps an operator from replacing a node by a server that serves old data on its own. Returns whether
    /// the backup is a cluster's.
    fn check_for_cluster(&self, early: Option<&EarlyRestore>) -> Result<bool> {
        let owner = DirectoryOwner::of(&self.data_dir);
        if matches!(owner, DirectoryOwner::Member | DirectoryOwner::UnknownMember) {
            bail!(
                "{} is the data directory of a cluster node, so nothing was restored; {}",
                self.data_dir.display(),
                owner.damage_advice()
            );
        }
        if let Some(early) = early {
            ensure!(
                !early.is_from_cluster() || self.force_new_cluster,
                "{} is a backup of a cluster, and was not restored. To convert it, pass --force-new-cluster; \
                 {SEPARATE_SYSTEM}",
                self.file.display()
            );
            return Ok(early.is_from_cluster());
        }
        let Some(cluster_id) = backup_cluster_id(&self.file)? else { return Ok(false) };
        if !self.force_new_cluster {
            bail!(
                "{} is a backup of cluster {cluster_id:x}, and was not restored. A damaged node needs no \
                 backup: start it, and it restores itself from its peers. If the whole cluster is lost, or \
                 you want a copy, pass --force-new-cluster; {SEPARATE_SYSTEM}",
                self.file.display()
            );
        }
        Ok(true)
    }

    /// Switches to the owner of the data directory, or of the directory in which it will be created. Fails if
    /// any user could have planted that directory, and would get the backup's contents.
    ///
    /// Loads the settings first, because the owner may have no access to them or to the working directory.
    pub(super) fn drop_privileges(&mut self) -> Result<()> {
        self.loaded_config = match self.server_config() {
            Ok(config) => Some(Box::new(config)),
            // Trust depends on the user: root refuses the owner's ./bbq.toml. `run` checks it again as the owner.
            Err(error) if matches!(error.downcast_ref::<ConfigError>(), Some(ConfigError::Untrusted(_))) => {
                None
            }
            Err(error) => return Err(error),
        };
        let existing = self.data_dir.ancestors().find(|path| path.symlink_metadata().is_ok());
        let existing = existing.unwrap_or(Path::new("."));
        files::verify(existing, Origin::Explicit, Content::Secret)?;
        super::privileges::become_owner_of(existing, Some(&self.file))
    }

    /// The settings for the trial start. With `--memory`, a broken configuration does not prevent a restore.
    fn server_config(&self) -> Result<Config> {
        match &self.memory {
            Some(memory) => Ok(config::from_overrides(&[Override::flag("--memory", "memory", memory)])?),
            None => config::load(self.config.as_deref(), &[])
                .context("cannot load the server's settings; correct them, or pass --memory"),
        }
    }

    pub(super) async fn run(mut self, global: &GlobalArgs) -> Result<()> {
        bbq_store::check_format_version(&self.data_dir)?;
        // The file is opened several times.
        ensure!(
            !self.file.metadata().is_ok_and(|it| it.is_dir() || it.file_type().is_fifo()),
            "{} is a directory or a pipe; pass a file written by `bbq backup`",
            self.file.display()
        );
        let early = EarlyRestore::prepare(&self.file, &self.early)?;
        let is_from_cluster = self.check_for_cluster(early.as_ref())?;
        let has_tokens = self.keep_tokens && early.as_ref().is_none_or(EarlyRestore::has_tokens);
        let mut config = match self.loaded_config.take() {
            Some(config) => *config,
            None => self.server_config()?,
        };
        let Self { file, data_dir, keep_tokens, skip_trial_start, .. } = self;
        // The trial copies and scans the empty journal. The server chooses its own segment size later.
        config.store.segment_bytes = 1 << 20;
        let from = file.clone();
        let to = data_dir.clone();
        let restored = tokio::task::spawn_blocking(move || {
            let bar = byte_progress_bar();
            let mut progress = |read, total| {
                bar.set_length(total);
                bar.set_position(read);
            };
            let prepare = |staged: &Path| {
                // An operator who skips the trial has no better backup, and takes the risk.
                if !skip_trial_start {
                    server::trial_start(staged, &config)?;
                }
                // The backup has no secrets, so the profile needs a new admin token. The request is staged too, so
                // that no interruption leaves the directory without it.
                if has_tokens {
                    server::request_admin_token(staged)?;
                }
                anyhow::Ok(())
            };
            let verify = |staged: &Path| prepare(staged).map_err(|error| format!("{error:#}"));
            let policy = RestorePolicy { keeps_tokens: keep_tokens, verify: &verify };
            let restored = match early {
                Some(early) => early.run(&policy, &from, &to, &config.store, &mut progress),
                None => match restore_with(&policy, &from, &to, &config.store, &mut progress) {
                    Ok(info) => Ok(Restored {
                        info,
                        changes: Vec::new(),
                        has_old_ca: false,
                        serve_flags: String::new(),
                    }),
                    Err(error) => Err(error.into()),
                },
            };
            bar.finish_and_clear();
            restored
        });
        let restored =
            restored.await.context("the restore failed")?.map_err(|error| match error.downcast_ref() {
                Some(RestoreError::CannotStart { .. }) if !skip_trial_start => {
                    anyhow!("{error}. As a last resort, pass --skip-trial-start")
                }
                _ => error,
            })?;
        let Restored { info: restored, changes, has_old_ca, serve_flags } = restored;
        for change in &changes {
            print_stderr(format_args!("note: {change}"));
        }
        if is_from_cluster {
            print_stderr(format_args!("warning: {SEPARATE_SYSTEM}"));
        }
        if !has_old_ca {
            print_stderr(if is_from_cluster { NO_CA_FOR_CLUSTER } else { NO_CA_FOR_SERVER });
        }
        if has_tokens {
            print_stderr(format_args!(
                "warning: tokens that were revoked after the backup are valid again; review `bbq token list`"
            ));
        } else {
            let remedy = if keep_tokens { "" } else { "; --keep-tokens restores them" };
            print_stderr(format_args!(
                "warning: no tokens were restored, so all clients need new ones, also in place of those in \
                 auth.admin_token_file and auth.app_token_file{remedy}"
            ));
        }
        let path = files::shell_quote(&data_dir);
        // A start without the cluster's settings would generate a CA, and the cluster would keep that one.
        let next_step = if is_from_cluster {
            "start all nodes with their usual settings and `--set cluster.bootstrap=true`".to_owned()
        } else {
            format!("`bbq serve --data-dir {path}{serve_flags}` serves it")
        };
        let text = format!("{path} holds the state at entry {}; {next_step}", restored.applied.index);
        let mut json = backup_json(&file, restored);
        json["data_dir"] = data_dir.display().to_string().into();
        if !changes.is_empty() {
            json["changes"] = changes.into();
        }
        Output::new(global).print_result(text, &json)
    }
}
