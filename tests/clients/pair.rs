//! A cluster of two nodes, and a client's profile that names only the one that doesn't lead.

use std::path::PathBuf;

use bbq_client::Profile;

use crate::support::{Server, Setup};

pub struct Pair {
    leader: Server,
    other: Server,
}

impl Pair {
    pub async fn start() -> Self {
        let leader = Server::start().await;
        let other = Setup::new().args(&["--join", &leader.join_token().await]).start().await;
        let profile = Profile { url: format!("https://{}", other.address), ..leader.profile() };
        let pair = Self { leader, other };
        profile.save(pair.profile_path()).expect("the directory can be written");
        pair
    }

    pub fn profile_path(&self) -> PathBuf {
        self.leader.data().join("other.toml")
    }

    /// Ends the node that the profile names.
    pub async fn end_other(&mut self) {
        let status = self.other.stop().await;
        assert!(status.success(), "SIGTERM ended the node with {status}");
    }
}
