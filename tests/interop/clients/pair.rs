//! A two-node cluster, and a client profile that lists only the follower and asks for discovery.

use std::path::PathBuf;

use bbq_client::Profile;
use bbq_harness::{Server, Setup};

use super::profile_at;

pub struct Pair {
    leader: Server,
    follower: Server,
}

impl Pair {
    pub async fn start() -> Self {
        let leader = Setup::new().admitting().start().await;
        let follower = Setup::new().joining(&leader).start().await;
        let profile = Profile { discovery: true, ..profile_at(follower.address, &leader.profile()) };
        let pair = Self { leader, follower };
        profile.save(pair.profile_path()).expect("the directory can be written");
        pair
    }

    pub fn profile_path(&self) -> PathBuf {
        self.leader.data().join("follower.toml")
    }

    /// Stops the node that the profile lists.
    pub async fn stop_follower(&mut self) {
        let status = self.follower.stop().await;
        assert!(status.success(), "SIGTERM ended the node with {status}");
    }
}
