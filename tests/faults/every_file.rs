//! Damages each file of a stopped node, starts the cluster, and makes that node lead.
//!
//! The node must never give a wrong answer, no process may exit, and the node must lead within
//! [`TIMEOUT`](bbq_harness::TIMEOUT), unaided. In the end, its directory must pass `bbq check`. The files
//! are found by listing the directory, so a new file is covered. Each case starts from a copy of the same
//! stopped cluster.
//!
//! - `BBQ_CLUSTER_WALK=full`: every kind of damage for each file. By default, the files take turns.
//! - `BBQ_CLUSTER_SEED`: repeats the choice of kinds and offsets.

use std::path::{Path, PathBuf};

use bbq_harness::cluster::files::{self, Damage};
use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::cluster::{Cluster, REPAIRED_VALUES, REPAIRS};
use bbq_harness::{Cli, env_number, scaled};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

/// Small segments, a checkpoint only when a node stops, and a fast scrub.
const SETTINGS: [&str; 4] = [
    "store.segment_bytes=65536",
    "store.reserve_bytes=1048576",
    "store.checkpoint_interval_ms=3600000",
    "store.scrub_bytes_per_second=1073741824",
];

/// The first node has the most files, and is the one that could take itself for a standalone server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_of_three_nodes_heals_any_damaged_file() {
    Walk::prepare(3, 0).await.run(scaled(12, 1)).await;
}

struct Walk {
    cluster: Cluster,
    size: usize,
    victim: usize,
    ledger: Ledger,
    /// Earlier copies of the victim's directory, oldest first.
    older: Vec<PathBuf>,
}

impl Walk {
    /// Leaves a stopped cluster whose victim has two checkpoints behind it, entries after them, and a history
    /// of terms, tokens and members.
    async fn prepare(size: usize, victim: usize) -> Self {
        let cluster = Cluster::start_with(size, &SETTINGS).await;
        let ledger = Ledger::new(&cluster).await;
        let mut walk = Self { cluster, size, victim, ledger, older: Vec::new() };

        walk.work().await;
        walk.cluster.stop(victim).await;
        walk.keep_copy_and_restart().await;

        walk.cluster.join().await;
        walk.cluster.remove_last().await;
        walk.work().await;
        walk.cluster.stop(victim).await;
        walk.keep_copy_and_restart().await;

        walk.work().await;
        walk.kill_all().await;
        for index in 0..size {
            files::copy(&walk.cluster.data(index), &walk.original(index));
        }
        let original = walk.original(victim);
        assert!(files::matching(&original.join("journal"), "*.seg").len() > 2);
        assert!(files::matching(&original.join("bodies"), "*.bodies").len() > 1);
        walk
    }

    async fn work(&mut self) {
        self.cluster.make_leader(self.victim).await;
        let client = self.cluster.admin();
        self.ledger.publish(&client, 6, 10).await;
        self.ledger.ack(&client, 10).await;
        self.ledger.replace_token(&client).await;
        self.cluster.until_settled().await;
    }

    async fn keep_copy_and_restart(&mut self) {
        let copy = self.cluster.scratch().join(format!("older-{}", self.older.len()));
        files::copy(&self.cluster.data(self.victim), &copy);
        self.older.push(copy);
        self.cluster.restart(self.victim).await;
    }

    fn original(&self, index: usize) -> PathBuf {
        self.cluster.scratch().join(format!("original-{index}"))
    }

    async fn kill_all(&mut self) {
        for index in 0..self.size {
            assert!(self.cluster.is_running(index), "node index {index} has exited");
            self.cluster.kill(index).await;
        }
    }

    /// The oldest version of a file that differs from the current one.
    fn older_version(&self, name: &Path) -> Option<PathBuf> {
        let current = self.original(self.victim).join(name);
        let mut versions = self.older.iter().map(|directory| directory.join(name));
        versions.find(|version| Damage::Older.applies_to(&current, Some(version)))
    }

    /// Walks over the files. The short walk takes only one in `stride`.
    async fn run(mut self, stride: usize) {
        let is_full = std::env::var("BBQ_CLUSTER_WALK").is_ok_and(|walk| walk == "full");
        let seed = env_number("BBQ_CLUSTER_SEED").unwrap_or_else(|| u64::from(rand::random::<u16>()));
        eprintln!("BBQ_CLUSTER_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cases = 0;
        let original = self.original(self.victim);
        let names = files::list(&original);
        for (turn, name) in (usize::try_from(seed).unwrap()..).zip(&names) {
            let older = self.older_version(name);
            let applies = |damage: &Damage| damage.applies_to(&original.join(name), older.as_deref());
            let mut kinds: Vec<_> = Damage::ALL.into_iter().filter(applies).collect();
            if !is_full {
                kinds = vec![kinds[turn / stride % kinds.len()]];
                kinds.retain(|_| turn % stride == 0);
            }
            for damage in kinds {
                self.check(name, damage, &mut rng).await;
                cases += 1;
            }
        }
        eprintln!("{} nodes: {cases} cases of damage to {} files and directories", self.size, names.len());
    }

    async fn check(&mut self, name: &Path, damage: Damage, rng: &mut StdRng) {
        for index in 0..self.size {
            files::copy(&self.original(index), &self.cluster.data(index));
        }
        let path = self.cluster.data(self.victim).join(name);
        let what = damage.apply(&path, self.older_version(name).as_deref(), rng);
        eprintln!("{} nodes, {}: {what}", self.size, name.display());
        let started = Instant::now();
        let mut ledger = self.ledger.clone();
        self.launch_all();
        self.lead(&mut ledger).await;
        // The profile holds the admin's secret, of which the cluster has no copy. The node does not need it.
        if name != Path::new("client.toml") && !self.victim_verifies().await {
            eprintln!("    left for the scrub");
            self.launch_all();
            self.cluster.until_listening(self.victim).await;
            tokio::select! {
                () = self.cluster.until_metric(self.victim, REPAIRS, |repairs| repairs > 0.0) => {}
                () = self.cluster.until_metric(self.victim, REPAIRED_VALUES, |values| values > 0.0) => {}
            }
            self.lead(&mut ledger).await;
            assert!(self.victim_verifies().await, "the damage is still there");
        }
        let was_repaired = self.cluster.data(self.victim).join("damaged").exists();
        eprintln!("    {} ms{}", started.elapsed().as_millis(), if was_repaired { ", repaired" } else { "" });
    }

    /// The victim starts first, so that it wins the election if it takes part.
    fn launch_all(&mut self) {
        for index in (0..self.size).cycle().skip(self.victim).take(self.size) {
            self.cluster.launch(index);
        }
    }

    /// Makes the victim lead, checks the cluster, and kills all nodes.
    async fn lead(&mut self, ledger: &mut Ledger) {
        ledger.assert_holds_on(&self.cluster, self.victim).await;
        // The others must be able to apply what it proposes.
        ledger.publish(&self.cluster.admin(), 1, 1).await;
        self.cluster.until_settled().await;
        assert_eq!(self.cluster.status().await.nodes.len(), self.size);
        self.kill_all().await;
        for index in 0..self.size {
            let data = self.cluster.data(index);
            assert!(files::matching(&data, "lost*").is_empty(), "node index {index} reports a loss");
            let is_intact = index == self.victim || files::matching(&data, "damaged*").is_empty();
            assert!(is_intact, "node index {index} gave up intact data");
        }
    }

    async fn victim_verifies(&self) -> bool {
        let data = self.cluster.data(self.victim);
        let checked = Cli::new(&["check", data.to_str().unwrap()]).run().await;
        if checked.code != Some(0) {
            eprintln!("    {}{}", checked.stdout, checked.stderr);
        }
        checked.code == Some(0)
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_joined_node_of_five_heals_any_damaged_file() {
        Walk::prepare(5, 1).await.run(8).await;
    }
}
