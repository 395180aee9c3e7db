//! Reloads the quotas and `cluster.max_version` when the configuration file changes, and on SIGHUP.
//!
//! Each node does so, whether it leads or not. The file is polled through its path, so that a swapped
//! symbolic link, as in a mounted ConfigMap, counts as a change. Variables and flags still override the file.
//!
//! Invariants:
//! - A file that would not start a server, or that has vanished, changes nothing.
//! - No other setting changes before a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bbq_telemetry::audit::{AuditEntry, AuditLog, Class};
use bbq_types::Reloadable;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::renewal::{FileStamp, POLL_INTERVAL, file_stamp};
use crate::config::{Config, ConfigSources, LiveQuotas, Quotas};

/// How long a changed file must stay as it is. A file that is being written in place is empty for a moment,
/// and an empty file would lift all quotas.
const SETTLE_TIME: Duration = Duration::from_millis(250);

pub(super) struct ConfigReloader {
    sources: ConfigSources,
    /// The settings that are not reloaded, as they were at the start.
    started_with: BTreeMap<String, toml::Value>,
    quotas: Quotas,
    live: LiveQuotas,
    max_version: Reloadable<u32>,
    audit: Option<Arc<AuditLog>>,
}

impl ConfigReloader {
    /// Puts the reloadable settings of `config`, as it was loaded from `sources`, into effect.
    pub(super) fn new(config: &Config, sources: ConfigSources, audit: Option<Arc<AuditLog>>) -> Self {
        config.live_quotas.set(&config.quotas);
        record_outcome(Ok(()));
        let quotas = config.quotas.clone();
        let live = config.live_quotas.clone();
        let max_version = config.cluster.live_max_version.clone();
        max_version.set(config.cluster.max_version);
        Self { sources, started_with: other_settings(config), quotas, live, max_version, audit }
    }

    /// Reloads when the file has changed, and when `requests` is notified. Never returns.
    pub(super) async fn run(mut self, requests: Arc<Notify>) {
        let mut has_had_file = self.stamp().await.is_some();
        // The file may have changed since the start read it, so the first poll reads it again.
        let mut loaded_stamp = None;
        loop {
            let is_requested = timeout(POLL_INTERVAL, requests.notified()).await.is_ok();
            let stamp = self.stamp().await;
            if !is_requested {
                if loaded_stamp == Some(stamp) {
                    continue;
                }
                sleep(SETTLE_TIME).await;
            }
            has_had_file |= stamp.is_some();
            let loaded = match stamp {
                Some(_) => Some(self.load().await),
                None => has_had_file.then(|| Err("the configuration file is gone".to_owned())),
            };
            if self.stamp().await != stamp {
                continue;
            }
            loaded_stamp = Some(stamp);
            if let Some(loaded) = loaded {
                record_outcome(loaded.map(|config| self.apply(&config)));
            }
        }
    }

    async fn stamp(&self) -> FileStamp {
        let file = self.sources.path().map(ToOwned::to_owned);
        // Only a regular file can be read twice; `--config` may also name a pipe.
        let stamp = move || file_stamp(&file.filter(|file| file.is_file())?);
        spawn_blocking(stamp).await.unwrap_or_default()
    }

    async fn load(&self) -> Result<Config, String> {
        let sources = self.sources.clone();
        let loaded = spawn_blocking(move || sources.load().map_err(|error| error.to_string()));
        loaded.await.unwrap_or_else(|error| Err(error.to_string()))
    }

    fn apply(&mut self, config: &Config) {
        if config.quotas != self.quotas {
            self.live.set(&config.quotas);
            let old = std::mem::replace(&mut self.quotas, config.quotas.clone());
            self.report_changes("quotas.namespaces", &old.namespaces, &config.quotas.namespaces);
            self.report_changes("quotas.tokens", &old.tokens, &config.quotas.tokens);
            let budget =
                |quotas: &Quotas| BTreeMap::from([("outcome_bytes".to_owned(), quotas.outcome_bytes)]);
            self.report_changes("quotas", &budget(&old), &budget(&config.quotas));
            tracing::info!("quotas reloaded");
        }
        let max_version = config.cluster.max_version;
        if max_version != *self.max_version.get() {
            self.max_version.set(max_version);
            tracing::info!(max_version, "cluster.max_version reloaded");
        }
        let settings = other_settings(config);
        let keys: Vec<_> = changed_keys(&self.started_with, &settings).collect();
        if !keys.is_empty() {
            let keys = keys.join(", ");
            tracing::warn!(
                keys,
                "changed settings need a restart; only quotas and cluster.max_version are reloaded"
            );
        }
    }

    fn report_changes<Q: PartialEq + Serialize>(
        &self,
        section: &str,
        old: &BTreeMap<String, Q>,
        new: &BTreeMap<String, Q>,
    ) {
        for name in changed_keys(old, new) {
            let quota = format!("{section}.{name}");
            let change = format!("{} -> {}", describe(old.get(name)), describe(new.get(name)));
            tracing::info!(quota, change, "a quota has changed");
            if let Some(audit) = &self.audit {
                let entry = AuditEntry::new(audit.now(), "ReloadQuotas", "OK");
                audit.write(
                    Class::Change,
                    AuditEntry { object: Some(&quota), detail: Some(&change), ..entry },
                );
            }
        }
    }
}

fn record_outcome(outcome: Result<(), String>) {
    metrics::gauge!("bbq_config_last_reload_successful").set(f64::from(u8::from(outcome.is_ok())));
    if let Err(error) = outcome {
        tracing::error!(
            error,
            "configuration not reloaded; the old settings stay in use until the file is valid"
        );
    }
}

/// A quota as an inline table of TOML.
fn describe(quota: Option<&impl Serialize>) -> String {
    quota.and_then(|quota| toml::Value::try_from(quota).ok()).map_or("none".to_owned(), |it| it.to_string())
}

/// The value of each `section.key` that is not reloaded.
fn other_settings(config: &Config) -> BTreeMap<String, toml::Value> {
    let sections = toml::Table::try_from(config).unwrap_or_default().into_iter();
    let keys = |(name, value)| match value {
        toml::Value::Table(section) => {
            section.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)).collect()
        }
        value => vec![(name, value)],
    };
    sections
        .filter(|(name, _)| name != "quotas")
        .flat_map(keys)
        .filter(|(key, _)| key != "cluster.max_version")
        .collect()
}

fn changed_keys<'a, V: PartialEq>(
    old: &'a BTreeMap<String, V>,
    new: &'a BTreeMap<String, V>,
) -> impl Iterator<Item = &'a str> {
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).map(String::as_str).collect();
    keys.into_iter().filter(|&key| old.get(key) != new.get(key))
}
