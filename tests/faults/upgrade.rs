//! Upgrades a cluster under load from the binary that `BBQ_PREVIOUS_BINARY` names, with kills, snapshots and
//! rollbacks. Everything confirmed must stay true, and no publish may fail. `make test-upgrade` runs it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_client::Transport;
use bbq_client::proto::{GetClusterResponse, QueueSettings, RateLimit};
use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::cluster::{Cluster, REPAIRS, files};
use bbq_harness::history::Event;
use bbq_harness::jobs::{JobWorkload, OUTCOME_BUDGET};
use bbq_harness::workload::{self, Pace, Remote, Tally, Workload};
use bbq_harness::{Cli, Server, Setup, bbq_path, eventually};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use crate::probe::Probe;
use crate::rig;

/// No journal is retained, so that a node can fall behind far enough to need a snapshot.
const SETTINGS: [&str; 5] = [
    "store.segment_bytes=1048576",
    "store.journal_keep_bytes=0",
    "store.checkpoint_interval_ms=500",
    "store.reserve_bytes=1048576",
    OUTCOME_BUDGET,
];
/// The queue whose messages push older entries out of the nodes' caches and journals.
const FILLER: &str = "filler";
/// The queue with a `rate_limit_per_key`, and the cluster version that this setting needs.
const LIMITED: &str = "limited";
const LIMITED_SINCE: u32 = 24;

/// A binary, and the highest cluster version that it supports.
struct Release {
    binary: PathBuf,
    version: u32,
}

impl Release {
    async fn of(binary: PathBuf) -> Self {
        let server = Setup::new().binary(Some(binary.clone())).start().await;
        Self { binary, version: version_of(&server).await }
    }

    fn install(&self, setup: Setup) -> Setup {
        setup.binary(Some(self.binary.clone()))
    }
}

async fn version_of(server: &Server) -> u32 {
    server.client().await.cluster().await.unwrap().cluster_version
}

/// Every path below `directory`, with its content if it is a file.
fn contents(directory: &Path) -> Vec<(PathBuf, Option<Vec<u8>>)> {
    let read = |path: PathBuf| (path.clone(), std::fs::read(directory.join(path)).ok());
    files::list(directory).into_iter().map(read).collect()
}

/// Three nodes and their clients.
struct LoadedCluster {
    tasks: JoinSet<()>,
    cluster: Cluster,
    load: Arc<Workload>,
    jobs: Arc<JobWorkload>,
    ledger: Ledger,
    probe: Probe,
}

impl LoadedCluster {
    async fn start(release: &Release) -> Self {
        let setups = (0..3).map(|_| release.install(Cluster::new_setup())).collect();
        let cluster = Cluster::start_from(setups, &SETTINGS).await;
        let client = cluster.client();
        let mut ledger = Ledger::new(&cluster).await;
        for _ in 0..2 {
            ledger.replace_token(&client).await;
        }
        client.create_queue(FILLER, QueueSettings::default()).await.unwrap();
        Probe::create_queue(&client).await;

        let seed: u64 = rand::random();
        let profile = &cluster.profile;
        // Slow enough that even unoptimised nodes catch up after each restart.
        let load = Arc::new(Workload::new(Pace { slowdown: 8, ..Pace::FULL }).on_a_cluster());
        workload::create_queues(&load.over(Remote::new(profile, Transport::Http2, seed))).await.unwrap();
        let mut tasks = rig::start_all(&load, profile, &mut StdRng::seed_from_u64(seed));
        let jobs = Arc::new(JobWorkload::default());
        jobs.start(profile, seed, &mut tasks);
        let probe = Probe::start(vec![client], &mut tasks);
        rig::until_acked(&load).await;
        Self { tasks, cluster, load, jobs, ledger, probe }
    }

    /// The id and the bytes of a backup that begins after this call.
    async fn backup(&self) -> (u64, Vec<u8>) {
        let first_id = self.load.number();
        let take = || self.load.backup.lock().unwrap().take().filter(|(id, _)| *id > first_id);
        eventually("a backup", async || take()).await
    }

    async fn stop(&mut self, index: usize) {
        self.prepare_to_end(index).await;
        self.cluster.stop(index).await;
    }

    async fn kill(&mut self, index: usize) {
        self.prepare_to_end(index).await;
        self.cluster.kill(index).await;
    }

    async fn prepare_to_end(&self, index: usize) {
        // A node that cannot read its files replaces them with a snapshot, which would hide an incompatibility.
        let repairs = self.cluster.node(index).metric(REPAIRS).await.unwrap_or(0.0);
        assert_eq!(repairs, 0.0, "node index {index} discarded its data");
        self.load.history.record(Event::LeaderChanged);
    }

    /// Starts a stopped node with `release`, and makes it the leader, because only a leader shows its own copy.
    async fn resume(&mut self, index: usize, release: &Release) {
        self.ledger.publish(&self.cluster.admin(), 1, 40).await;
        self.cluster.configure(index, |setup| release.install(setup));
        self.cluster.restart(index).await;
        self.cluster.until_settled().await;
        self.load.history.record(Event::LeaderChanged);
        self.ledger.assert_holds_on(&self.cluster, index).await;
        self.probe.until_confirmed().await;
        let observed = self.probe.take();
        eprintln!("    node index {index} leads with {}; {observed:?}", release.binary.display());
        assert!(observed.errors.is_empty(), "an error reached the application");
    }

    /// Like [`Self::resume`], once the other nodes have dropped the entries that the node lacks.
    async fn resume_from_snapshot(&mut self, index: usize, release: &Release) {
        let client = self.cluster.admin();
        self.ledger.publish(&client, 1, 40).await;
        let others = self.cluster.indexes().filter(|&other| other != index);
        let segments: Vec<_> = others
            .flat_map(|other| files::matching(&self.cluster.data(other).join("journal"), "*.seg"))
            .collect();
        // A node caches up to 64 MiB of entries. The purges keep snapshots and backups small.
        for _ in 0..36 {
            client.publish(FILLER, vec![b'x'; 2 << 20]).await.unwrap();
            eventually("a purge", async || client.purge_queue(FILLER).await.ok()).await;
        }
        let are_deleted = async || segments.iter().all(|segment| !segment.exists()).then_some(());
        eventually("the old segments are deleted", are_deleted).await;
        self.resume(index, release).await;
        self.cluster.until_logged(index, "downloaded a snapshot").await;
    }

    async fn until_version(&self, version: u32) {
        for index in self.cluster.indexes() {
            self.cluster
                .until_metric(index, "bbq_cluster_version", |shown| shown == f64::from(version))
                .await;
        }
        assert_eq!(self.cluster.status().await.cluster_version, version);
    }

    /// Creates [`LIMITED`], and asserts that this succeeds exactly if the cluster's `version` allows it.
    async fn try_new_setting(&self, version: u32) {
        let client = self.cluster.admin();
        let limit = RateLimit { messages: 2, ..RateLimit::default() };
        let settings = QueueSettings { rate_limit_per_key: Some(limit), ..QueueSettings::default() };
        let created = client.create_queue(LIMITED, settings).await;
        if version >= LIMITED_SINCE {
            created.unwrap();
            return;
        }
        // The reason depends on the leader's binary.
        let error = created.unwrap_err();
        assert!(matches!(error.reason(), Some("UNKNOWN_FIELD" | "CLUSTER_VERSION_TOO_LOW")), "{error}");
        client.get_queue(LIMITED).await.unwrap_err();
    }

    /// Asserts that `release` refuses the directory of a stopped node, and changes nothing in it.
    async fn assert_too_old(&self, index: usize, release: &Release) {
        let before = contents(&self.cluster.data(index));
        let error = release.install(self.cluster.node(index).restart_setup()).run().await.error_line();
        assert!(error.contains("too old for cluster version"), "{error}");
        assert!(contents(&self.cluster.data(index)) == before, "the old binary changed the directory");
    }

    /// Restores a backup with the binary under test, and compares it with the history.
    async fn assert_restores(&self, backup_id: u64, bytes: &[u8], version: u32) {
        let scratch = self.cluster.scratch();
        std::fs::write(scratch.join("backup"), bytes).unwrap();
        let restore = Cli::new(&["restore", "backup", "--force-new-cluster", "--data-dir", "restored"]);
        restore.current_dir(scratch).run().await.ok();
        let server = Setup::at(&scratch.join("restored")).start().await;
        assert_eq!(version_of(&server).await, version);
        let actor = self.load.over(Remote::new(&server.profile(), Transport::Http2, 0));
        let found = workload::find_all(&actor).await.unwrap();
        self.load.history.assert_backup_valid(backup_id, &found);
    }

    /// Ends the load and the nodes, and checks the history and the data directories.
    async fn finish(&mut self) {
        rig::end(std::mem::take(&mut self.tasks)).await;
        self.load.history.record(Event::Down);
        let actor = self.load.over(Remote::new(&self.cluster.profile, Transport::Http2, 0));
        workload::drain(&actor).await.unwrap();
        self.load.history.assert_holds_with_retries();
        let mut tally = Tally::default();
        tally.add("outcomes compared", workload::read_outcomes(&actor).await.assert_holds());
        self.jobs.check(&self.cluster.profile).await;
        self.jobs.add_to(&mut tally);
        tally.add_events(&self.load.history.events());
        eprintln!("{tally}");
        assert!(tally.count("confirmed") > 0, "there was no load");
        for index in self.cluster.indexes() {
            self.stop(index).await;
            Cli::new(&["check", self.cluster.data(index).to_str().unwrap()]).run().await.ok();
        }
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_upgrade_with_kills_snapshots_and_rollbacks_loses_nothing() {
        let previous = std::env::var_os("BBQ_PREVIOUS_BINARY").filter(|path| !path.is_empty());
        let previous = previous.expect("set BBQ_PREVIOUS_BINARY to the binary of the previous release");
        let previous = bbq_harness::root().join(previous);
        let is_same =
            std::fs::read(&previous).expect("BBQ_PREVIOUS_BINARY") == std::fs::read(bbq_path()).unwrap();
        assert!(!is_same, "BBQ_PREVIOUS_BINARY is the binary under test; name an older one");
        let old = Release::of(previous).await;
        let new = Release::of(bbq_path()).await;
        eprintln!("from cluster version {} to {}", old.version, new.version);
        let mut nodes = LoadedCluster::start(&old).await;
        let (backup_id, backup) = nodes.backup().await;

        // For each snapshot, both possible senders run the other binary.
        eprintln!("the first new node gets a snapshot from an old one");
        nodes.kill(0).await;
        nodes.resume_from_snapshot(0, &new).await;
        nodes.try_new_setting(old.version).await;
        nodes.stop(1).await;
        nodes.resume(1, &new).await;
        eprintln!("the last old node gets a snapshot from a new one");
        nodes.kill(2).await;
        nodes.resume_from_snapshot(2, &old).await;

        eprintln!("a rollback half-way, after a kill and after a shutdown");
        nodes.kill(1).await;
        nodes.resume(1, &old).await;
        nodes.stop(0).await;
        nodes.resume(0, &old).await;
        nodes.until_version(old.version).await;

        eprintln!("all nodes are upgraded, and a rollback of one restarts the countdown");
        for index in 0..3 {
            nodes.kill(index).await;
            nodes.resume(index, &new).await;
        }
        nodes.cluster.until_compared().await;
        let has_rise = new.version > old.version;
        let has_countdown = |status: &GetClusterResponse| status.rollback_window.is_some();
        nodes.cluster.until_status("the countdown", |it| (has_countdown(it) == has_rise).then_some(())).await;
        nodes.kill(2).await;
        nodes.resume(2, &old).await;
        nodes.try_new_setting(old.version).await;
        nodes.load.history.record(Event::LeaderChanged);
        nodes.cluster.make_leader(0).await;
        nodes.cluster.until_status("no countdown", |status| (!has_countdown(status)).then_some(())).await;
        if has_rise {
            let error = nodes.cluster.admin().finalize_upgrade().await.unwrap_err();
            assert_eq!(error.reason(), Some("CLUSTER_NOT_READY"), "{error}");
        }
        nodes.kill(2).await;
        nodes.resume(2, &new).await;
        nodes.try_new_setting(old.version).await;
        nodes.until_version(old.version).await;

        eprintln!("the operator finalizes the upgrade");
        let client = nodes.cluster.admin();
        assert_eq!(eventually("the rise", async || client.finalize_upgrade().await.ok()).await, new.version);
        nodes.until_version(new.version).await;
        nodes.try_new_setting(new.version).await;
        // The metric can change before the entry is on the node's disk.
        nodes.probe.until_confirmed().await;
        nodes.cluster.until_settled().await;
        for index in 0..3 {
            nodes.kill(index).await;
            // Two releases of one cluster version stay interchangeable.
            if has_rise {
                nodes.assert_too_old(index, &old).await;
            }
            nodes.resume(index, &new).await;
            let limited = nodes.cluster.admin().get_queue(LIMITED).await.unwrap();
            assert_eq!(limited.settings.unwrap().rate_limit_per_key.unwrap().messages, 2);
        }

        nodes.cluster.until_compared().await;
        nodes.finish().await;
        nodes.assert_restores(backup_id, &backup, old.version).await;
    }
}
