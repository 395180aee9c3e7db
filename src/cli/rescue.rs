//! `bbq token recover` and `bbq cluster force-new`: regain a server through its data directory, when the admin
//! tokens or a majority of the nodes are lost.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bbq_cli::GlobalArgs;
use bbq_cli::output::{Output, print_stderr};
use bbq_os::files::shell_quote;
use bbq_store::StoreOptions;
use serde_json::json;

use crate::server;

pub(super) fn recover_admin_token(global: &GlobalArgs, data_dir: &Path) -> Result<()> {
    let profile = server::request_admin_token(data_dir)?.display().to_string();
    let text = format!(
        "the server will write a new admin token to {profile}, within a second or at its next start. In a \
         cluster, only the leader does; a follower logs a warning"
    );
    Output::new(global).print_result(text, &json!({"profile": profile}))
}

pub(super) async fn force_new(global: &GlobalArgs, data_dir: PathBuf) -> Result<()> {
    let directory = data_dir.clone();
    let forced =
        tokio::task::spawn_blocking(move || server::force_new_cluster(&directory, &StoreOptions::default()));
    let forced = forced.await.context("force-new failed")?.map_err(|error| {
        if !server::is_damage(&error) {
            return error;
        }
        anyhow::anyhow!(
            "{error:#}; choose another node. If none is intact, restore a backup \
             (`bbq restore --force-new-cluster`)"
        )
    });
    let server::ForcedCluster { node, last_index } = forced?;
    let path = data_dir.display();
    let is_rescue = data_dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with("lost-"));
    let flags = if is_rescue { " --listen 127.0.0.1:7789" } else { "" };
    let warning = if is_rescue {
        "this is a separate server for reading the lost messages; keep it away from the cluster's clients"
    } else {
        "the other nodes were removed: never start them again, and give new nodes an empty data directory"
    };
    print_stderr(format_args!(
        "{warning}\nchanges that this node has missed are undone, also revoked tokens and a replaced CA: \
         check `bbq token list`, and repeat `bbq cluster rotate-ca` if you need to"
    ));
    let text = format!(
        "node {node} is now the only node, with the log up to index {last_index}; start it: \
         bbq serve --data-dir {}{flags}",
        shell_quote(&data_dir)
    );
    Output::new(global)
        .print_result(text, &json!({"node": node, "last_index": last_index, "data_dir": path.to_string()}))
}
