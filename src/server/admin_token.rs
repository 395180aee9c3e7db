//! Creates an admin token and the profile that holds its secret: at the first start, and when an operator who
//! has lost every admin token asks for one with `bbq token recover`.
//!
//! That command proves access to the data directory by creating a file there, which the server takes as the
//! request. The change then goes through the log like any other, so it also works in a running cluster.
//!
//! Invariants:
//! - The profile is written before the token, so a crash cannot leave an admin token whose secret is lost.
//! - The limits on tokens do not apply, because only an admin could make room.
//! - A member of a cluster creates an admin token only on request.
//! - Only a new installation imports the token files. Anywhere else, their tokens may have been revoked.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bbq_auth::identity::{Grant, Permission, QueuePattern};
use bbq_auth::tokens::{CreateError, Plan, Secret, Token, TokenTable, token_id_of};
use bbq_client::{Pem, Profile};
use bbq_os::files;
use bbq_telemetry::audit::{AuditEntry, AuditLog, Class};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::first_start::{PROFILE_FILE, ProfileFile, https_url, update_profile_addresses};
use crate::cluster::{Cluster, Route, profile_url};
use crate::config::Config;
use crate::service::tokens::{TokenWriter, now};

/// The empty file that asks the server for a new admin token.
const REQUEST_FILE: &str = "admin-token.request";
/// How often a running server looks for [`REQUEST_FILE`].
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// Asks the server of `directory`, running or stopped, for a new admin token. Returns the path of the profile
/// that the server will write. Blocking.
///
/// # Errors
/// If `directory` is not a data directory of a supported format, or cannot be written.
pub fn request_admin_token(directory: &Path) -> anyhow::Result<PathBuf> {
    let shown = directory.display();
    ensure!(
        directory.join("FORMAT").is_file(),
        "{shown} is not a data directory, or this user cannot read it; pass the server's --data-dir"
    );
    bbq_store::check_format_version(directory)?;
    let created = files::replace(&directory.join(REQUEST_FILE), b"", files::PRIVATE_MODE);
    created.with_context(|| format!("cannot write to {shown}; run the command as the server's user"))?;
    Ok(directory.join(PROFILE_FILE))
}

/// The contents of `auth.admin_token_file` and `auth.app_token_file`.
#[derive(Default)]
pub(super) struct FirstSecrets {
    admin: Option<String>,
    app: Option<String>,
}

impl FirstSecrets {
    /// Blocks.
    pub(super) fn read(config: &Config) -> anyhow::Result<Self> {
        let read = |setting: &str, path: &Path| {
            let context = || format!("{setting} ({})", path.display());
            files::verify(path, files::Origin::Explicit, files::Content::Secret).with_context(context)?;
            let secret = bbq_os::text_file::read(path).with_context(context)?.trim().to_owned();
            token_id_of(&secret).ok_or(CreateError::Secret).with_context(context)?;
            anyhow::Ok(secret)
        };
        let auth = &config.auth;
        let admin =
            auth.admin_token_file.as_ref().map(|path| read("auth.admin_token_file", path)).transpose()?;
        let app = auth.app_token_file.as_ref().map(|path| read("auth.app_token_file", path)).transpose()?;
        ensure!(
            app.is_none() || app.as_deref().map(token_id_of) != admin.as_deref().map(token_id_of),
            "auth.app_token_file and auth.admin_token_file have the same token id; give each file a token of its own"
        );
        Ok(Self { admin, app })
    }
}

/// Plans an admin token with `secret`, or with a random one.
pub(super) fn plan_admin_token(
    table: &TokenTable,
    secret: Option<&str>,
) -> anyhow::Result<Plan<(Token, Secret)>> {
    let grants = vec![Grant { permission: Permission::Admin, queues: QueuePattern::All }];
    Ok(match secret {
        Some(secret) => table.plan_import(secret, "admin", grants, now())?,
        None => table.plan_create_beyond_limit("admin", grants, now())?,
    })
}

/// Issues admin tokens together with their profile.
pub(super) struct AdminTokenIssuer {
    pub(super) config: Config,
    /// The address that the server listens on.
    pub(super) address: SocketAddr,
    /// The CA that clients must trust, unless the operator has configured a certificate.
    pub(super) ca: Option<Pem>,
    pub(super) table: Arc<TokenTable>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) audit: Option<Arc<AuditLog>>,
    pub(super) first_secrets: FirstSecrets,
}

impl AdminTokenIssuer {
    /// Creates a standalone server's admin token if it has none, or if one was requested. Otherwise updates
    /// the address in the profile. The broker must be running.
    ///
    /// A missing profile is not recreated while an admin token exists, because each recreation would leave
    /// another valid admin token behind.
    pub(super) async fn start_standalone(&self) -> anyhow::Result<()> {
        let path = self.profile_path();
        // The table may still be empty until the writer has brought it up to date.
        let writer = self.writer()?;
        if self.take_request()? {
            self.issue_on_request(&writer).await?;
        } else if self.is_new_installation()? {
            self.issue(&writer, &self.first_secrets).await?;
        } else if !self.table.has_admin(now()) {
            self.issue(&writer, &FirstSecrets::default()).await?;
        } else if path.exists() {
            let file = ProfileFile::lock(&self.config.data_dir);
            file.save(&Profile { url: https_url(self.address), ..file.load()? })?;
        } else {
            tracing::warn!(
                profile = %path.display(),
                "the admin profile is missing, and is not recreated while an admin token exists: restore a \
                 copy, or write a profile with a token from `bbq token create`. If every admin token is \
                 lost, run `bbq token recover {}`",
                files::shell_quote(&self.config.data_dir)
            );
        }
        Ok(())
    }

    /// Whether this data has never had a token. The last admin token cannot be revoked, so only a restore empties
    /// the table again.
    fn is_new_installation(&self) -> anyhow::Result<bool> {
        let is_restored = bbq_store::is_restored(&self.config.data_dir)?;
        Ok(!is_restored && self.table.list().is_empty())
    }

    /// Answers requests for as long as the server runs.
    pub(super) async fn serve_requests(self) {
        let mut unverified_secret = self.first_secrets.admin.as_deref();
        let mut unverified_app_id = self.first_secrets.app.as_deref().and_then(token_id_of);
        loop {
            sleep(REQUEST_INTERVAL).await;
            // A new member has no tokens until it has received the cluster's.
            if self.table.has_admin(now())
                && let Some(secret) = unverified_secret.take()
            {
                self.withdraw_if_unknown(secret);
            }
            if self.table.has_admin(now())
                && let Some(id) = unverified_app_id.take()
                && !self.table.contains(id)
            {
                tracing::warn!(
                    "the token in auth.app_token_file is not valid here, because it was revoked, a restore left it \
                     out, or the data is older than the setting; give the applications a token \
                     from `bbq token create`"
                );
            }
            let path = self.config.data_dir.join(REQUEST_FILE);
            if spawn_blocking(move || path.exists()).await.unwrap_or(false)
                && let Err(error) = self.answer_request().await
            {
                tracing::warn!("`bbq token recover` failed: {error:#}");
            }
        }
    }

    /// Warns if `secret`, the content of `auth.admin_token_file`, is not a token, and deletes a profile that has it.
    fn withdraw_if_unknown(&self, secret: &str) {
        if token_id_of(secret).is_some_and(|id| self.table.contains(id)) {
            return;
        }
        tracing::warn!(
            "the token in auth.admin_token_file is not valid here, because it was revoked, a restore left it out, \
             or the existing data had an admin token already; use one of that \
             data's tokens, and remove the setting"
        );
        let file = ProfileFile::lock(&self.config.data_dir);
        if file.load().is_ok_and(|profile| profile.token.as_deref() == Some(secret)) {
            _ = file.remove();
        }
    }

    /// Leaves the request in place while there is no leader. A follower drops it, so that it does not take
    /// effect unexpectedly after some later election.
    async fn answer_request(&self) -> anyhow::Result<()> {
        let is_follower = matches!(*self.cluster.route().borrow(), Route::Forward(_));
        if (is_follower || self.cluster.broker_handle().is_some()) && self.take_request()? {
            ensure!(
                !is_follower,
                "this node is not the leader; run the command on the node whose bbq_cluster_is_leader is 1"
            );
            self.issue_on_request(&self.writer()?).await?;
        }
        Ok(())
    }

    /// Removes the request, and returns whether there was one. Removing it before it is answered means that
    /// one request never creates two tokens.
    fn take_request(&self) -> anyhow::Result<bool> {
        let path = self.config.data_dir.join(REQUEST_FILE);
        let exists = path.exists();
        if exists {
            fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(exists)
    }

    async fn issue_on_request(&self, writer: &TokenWriter) -> anyhow::Result<()> {
        let detail = format!("new token {}: admin", self.issue(writer, &FirstSecrets::default()).await?);
        if let Some(audit) = &self.audit {
            let entry = AuditEntry::new(now(), "RecoverToken", "OK");
            audit.write(Class::Change, AuditEntry { object: Some("admin"), detail: Some(&detail), ..entry });
        }
        Ok(())
    }

    /// Gives a node that has joined a profile, if the first admin token comes from a file.
    pub(super) fn write_first_profile(&self) -> anyhow::Result<()> {
        if let Some(secret) = &self.first_secrets.admin
            && !self.profile_path().exists()
        {
            self.write_profile(secret)?;
        }
        Ok(())
    }

    fn write_profile(&self, secret: &str) -> anyhow::Result<()> {
        let peers = &self.config.cluster.peers;
        let url = if peers.is_empty() { https_url(self.address) } else { profile_url(peers) };
        let token = Some(secret.to_owned());
        let profile =
            Profile { ca: self.ca.clone(), token, discovery: !self.config.mesh, ..Profile::new(url) };
        ProfileFile::lock(&self.config.data_dir).save(&profile)
    }

    /// Creates an admin token, with a random secret unless `secrets` has one, and returns its ID. An app token
    /// goes into the same log entry, so that a crash leaves both or neither.
    async fn issue(&self, writer: &TokenWriter, secrets: &FirstSecrets) -> anyhow::Result<String> {
        let path = self.profile_path();
        let plan = |table: &TokenTable| {
            let mut plan = plan_admin_token(table, secrets.admin.as_deref())?;
            if let Some(secret) = &secrets.app {
                let grant = Grant { permission: Permission::Manage, queues: QueuePattern::All };
                plan.changes.extend(table.plan_import(secret, "app", vec![grant], now())?.changes);
            }
            self.write_profile(plan.result.1.expose())?;
            anyhow::Ok(plan)
        };
        let (token, _) = writer.commit(plan).await?;
        let addresses: Vec<_> = self.cluster.config().nodes.into_iter().map(|node| node.address).collect();
        if !addresses.is_empty() {
            update_profile_addresses(&self.config, &addresses);
        }
        tracing::info!(
            id = token.id,
            profile = %path.display(),
            "created an admin token and a profile that contains it"
        );
        Ok(token.id)
    }

    fn writer(&self) -> anyhow::Result<TokenWriter> {
        let broker = self.cluster.broker_handle().context("this node is no longer the leader")?;
        let writer = TokenWriter::new(Arc::clone(&self.table), broker.clone()).without_limit();
        // The table ignores the tokens of a broker that has stopped.
        ensure!(broker.tokens().has_changed().is_ok(), "the broker has stopped");
        Ok(writer)
    }

    fn profile_path(&self) -> PathBuf {
        self.config.data_dir.join(PROFILE_FILE)
    }
}
