//! The faults of a cluster. Each one is injected, held for a while, and undone.
//!
//! While a fault leaves a majority intact, publishing must resume before the fault is undone.

use std::cell::Cell;
use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_harness::cluster::files::{self, Damage};
use bbq_harness::cluster::ledger::Ledger;
use bbq_harness::cluster::{LAST_SCRUB, REPAIRED_VALUES, REPAIRS};
use bbq_harness::eventually;
use bbq_harness::waiting::while_progressing;
use fuser::Errno;
use futures_util::future::try_join_all;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rustix::process::Signal;
use tokio::time::sleep;

use super::machines::{Lookups, Machines};
use crate::powerloss::fault::{Call, Fault, FileKind};
use crate::probe::Probe;

/// More than a leader caches of its log.
const CATCH_UP_MEBIBYTES: usize = 80;

/// In the order of the table's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterFault {
    LeaderTransfer,
    RollingRestart,
    /// Both steps of `bbq cluster rotate-ca`.
    CaRotated,
    /// The node's clock is set an hour or a day off, and it becomes the leader.
    ClockJumped,
    /// One node of three, or one or two of five.
    Killed,
    /// SIGSTOP, possibly for longer than a lease or an election timeout.
    Paused,
    /// The node is cut off from the others in both directions. Clients can still reach it.
    Isolated,
    /// Messages to the node are dropped.
    InboundDropped,
    /// Messages from the node are dropped.
    OutboundDropped,
    /// The node is isolated, and another is killed as soon as the partition heals.
    IsolatedThenKilled,
    /// The node is killed and restarted while the name look-ups of all others are slow or fail.
    BrokenLookups,
    /// The node is isolated, removed from the cluster, and replaced by a new one.
    Replaced,
    /// The node is killed, removed and started again. Then a new one replaces it.
    RemovedReturns,
    /// The node moves to another machine by a copy of its directory. The old machine starts again, if possible in a
    /// partition in which it would complete a majority. Then a new node replaces both.
    OldCopyReturns,
    /// The node returns to a leader that joined while it was away.
    UnknownLeader,
    /// The node returns after missing [`CATCH_UP_MEBIBYTES`].
    LargeCatchUp,
    SlowDisk,
    FailingSync,
    FullDisk,
    HungDisk,
    /// The node is killed, and one of its files is damaged.
    DamagedFile,
    /// A body is damaged on the running leader.
    BadBody,
    MajorityKilled,
    AllKilled,
    PowerCut,
    /// A minority lags, the majority crashes, and one of the majority loses the end of its journal. That node
    /// and the lagging ones start first.
    LostTail,
    /// A minority is down, and a kill tears a write on the node. It must serve again without that minority.
    TornWrite,
}

impl ClusterFault {
    /// The faults that these machines allow.
    pub fn possible_on(machines: &Machines) -> Vec<Self> {
        let mut faults = vec![
            Self::Killed,
            Self::Paused,
            Self::MajorityKilled,
            Self::AllKilled,
            Self::LeaderTransfer,
            Self::RollingRestart,
            Self::CaRotated,
            Self::ClockJumped,
            Self::DamagedFile,
            Self::BadBody,
            Self::LostTail,
            Self::TornWrite,
            Self::UnknownLeader,
            Self::RemovedReturns,
            Self::OldCopyReturns,
        ];
        if machines.namespaces().is_some() {
            faults.extend([Self::Isolated, Self::InboundDropped, Self::OutboundDropped]);
            faults.extend([Self::IsolatedThenKilled, Self::Replaced]);
        }
        if machines.have_names() {
            faults.push(Self::BrokenLookups);
        }
        if !machines.disks.is_empty() {
            faults.extend([Self::SlowDisk, Self::HungDisk, Self::FailingSync, Self::FullDisk]);
            faults.extend([Self::PowerCut, Self::LargeCatchUp]);
        }
        faults
    }

    /// Whether this is maintenance, which an application must not notice.
    pub fn is_planned(self) -> bool {
        matches!(self, Self::LeaderTransfer | Self::RollingRestart | Self::CaRotated)
    }

    /// Whether a majority runs throughout.
    pub fn leaves_a_majority(self) -> bool {
        !matches!(
            self,
            Self::MajorityKilled | Self::AllKilled | Self::PowerCut | Self::LostTail | Self::TornWrite
        )
    }

    /// The fault's row in the table that a run prints.
    pub fn row(self) -> &'static str {
        match self {
            Self::Killed => "a minority was killed",
            Self::Paused => "one node hung (SIGSTOP)",
            Self::LeaderTransfer => "leadership was transferred",
            Self::RollingRestart => "all nodes were restarted, one at a time",
            Self::CaRotated => "the certificate authority was replaced",
            Self::ClockJumped => "a node's clock jumped, and it became leader",
            Self::DamagedFile => "a node was killed, and one of its files was damaged",
            Self::BadBody => "a body was damaged on the running leader",
            Self::OldCopyReturns => "a node moved, and its old machine started again",
            Self::UnknownLeader => "a node returned to a leader that had joined meanwhile",
            Self::RemovedReturns | Self::Replaced => "a node was removed, came back, and was replaced",
            Self::Isolated | Self::InboundDropped | Self::OutboundDropped | Self::IsolatedThenKilled => {
                "one node was partitioned from the others, in one direction or both"
            }
            Self::BrokenLookups => "a node was killed while name look-ups were slow or failed",
            Self::SlowDisk | Self::FailingSync | Self::FullDisk => {
                "one disk was slow, full, or failed an fsync"
            }
            Self::HungDisk => "one disk hung",
            Self::LargeCatchUp => "a node was killed, and returned after missing 80 MiB",
            Self::MajorityKilled | Self::AllKilled | Self::PowerCut => {
                "most or all nodes were killed, or lost power, at once"
            }
            Self::LostTail => "all nodes were killed, and one lost its journal's tail while others lagged",
            Self::TornWrite => "a minority was down, and a kill tore a write on another node",
        }
    }
}

/// One fault on a cluster in which all nodes are voters and have caught up.
pub struct Round<'a> {
    pub machines: &'a mut Machines,
    pub probe: &'a Probe,
    pub ledger: &'a mut Ledger,
    pub rng: &'a mut StdRng,
    /// The index of the node that the fault hits first.
    pub node: usize,
}

impl Round<'_> {
    /// All nodes run again when this returns.
    pub async fn run(&mut self, fault: ClusterFault) {
        let node = self.node;
        let size = self.machines.indexes().end;
        match fault {
            ClusterFault::Killed => {
                let count = self.rng.random_range(1..=size / 2);
                let minority = self.nodes_from(node, count);
                self.kill(&minority).await;
                self.hold().await;
                self.restart(&minority).await;
            }
            ClusterFault::Paused => {
                self.machines.node(node).signal(Signal::STOP);
                self.hold().await;
                self.machines.node(node).signal(Signal::CONT);
            }
            ClusterFault::MajorityKilled => {
                let majority = self.nodes_from(node, size / 2 + 1);
                self.kill(&majority).await;
                self.pause(1500).await;
                self.restart(&majority[..1]).await;
                self.probe.until_confirmed().await;
                self.pause(1000).await;
                self.restart(&majority[1..]).await;
            }
            ClusterFault::AllKilled => {
                let all = self.nodes_from(node, size);
                self.kill(&all).await;
                self.restart(&all).await;
            }
            ClusterFault::LeaderTransfer => _ = self.machines.admin().transfer_leader(0).await,
            ClusterFault::RollingRestart => {
                for index in self.nodes_from(node, size) {
                    self.machines.stop(index).await;
                    self.machines.restart(index).await;
                    self.machines.run(&["cluster", "status", "--wait", "--timeout", "1m"]).await.ok();
                }
            }
            ClusterFault::ClockJumped => {
                self.machines
                    .set_clock_offset(node, *[-86_400, -3600, 3600, 86_400].choose(self.rng).unwrap());
                _ = self.machines.admin().transfer_leader(self.machines.node_id(node).await).await;
                self.hold().await;
                self.machines.set_clock_offset(node, 0);
            }
            ClusterFault::CaRotated => self.rotate_ca().await,
            ClusterFault::DamagedFile => self.damage_a_file().await,
            ClusterFault::BadBody => self.damage_a_body().await,
            ClusterFault::LostTail => self.lose_a_tail().await,
            ClusterFault::TornWrite => self.tear_a_write().await,
            ClusterFault::UnknownLeader => self.return_to_an_unknown_leader().await,
            ClusterFault::OldCopyReturns => self.start_an_old_copy().await,
            ClusterFault::RemovedReturns => {
                self.machines.kill(node).await;
                self.machines.remove(node).await;
                self.machines.launch(node);
                self.replace_when_exited().await;
            }
            ClusterFault::Isolated | ClusterFault::InboundDropped | ClusterFault::OutboundDropped => {
                self.partition(fault);
                self.hold().await;
                self.heal();
            }
            ClusterFault::IsolatedThenKilled => {
                self.partition(fault);
                self.hold().await;
                self.heal();
                let other = self.nodes_from(node + 1, 1);
                self.kill(&other).await;
                self.restart(&other).await;
            }
            ClusterFault::Replaced => {
                self.partition(fault);
                self.hold().await;
                self.machines.remove(node).await;
                self.heal();
                self.replace_when_exited().await;
            }
            ClusterFault::BrokenLookups => self.break_lookups().await,
            ClusterFault::SlowDisk => {
                self.machines.disks[node].slow(Duration::from_millis(self.rng.random_range(5..400)));
                self.hold().await;
                self.machines.disks[node].slow(Duration::ZERO);
            }
            ClusterFault::HungDisk => {
                self.machines.disks[node].freeze();
                self.hold().await;
                self.machines.disks[node].thaw();
            }
            ClusterFault::FailingSync => self.fail_disk(&[Call::Sync], Errno::EIO).await,
            ClusterFault::FullDisk => {
                self.fail_disk(&[Call::Write, Call::Resize, Call::Create], Errno::ENOSPC).await;
            }
            ClusterFault::PowerCut => {
                self.machines.cut_power(self.rng).await;
                // Any majority must do, whatever the power cut has torn.
                let all = self.nodes_from(node, size);
                let (majority, rest) = all.split_at(size / 2 + 1);
                self.restart(majority).await;
                self.probe.until_confirmed().await;
                self.restart(rest).await;
            }
            ClusterFault::LargeCatchUp => self.fall_far_behind().await,
        }
    }

    fn nodes_from(&self, first: usize, count: usize) -> Vec<usize> {
        self.machines.indexes().cycle().skip(first).take(count).collect()
    }

    async fn kill(&mut self, nodes: &[usize]) {
        for &index in nodes {
            self.machines.kill(index).await;
        }
    }

    /// Starts the nodes at the same time, because one may need the others to get going.
    async fn restart(&mut self, nodes: &[usize]) {
        nodes.iter().for_each(|&index| self.machines.launch(index));
        for &index in nodes {
            self.machines.until_listening(index).await;
        }
    }

    async fn pause(&mut self, max_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(0..max_ms))).await;
    }

    /// Waits until publishing has resumed, and then a little. Now and then, that is longer than a lease.
    async fn hold(&mut self) {
        self.probe.until_confirmed().await;
        let max_ms = if self.rng.random_ratio(1, 4) { 4000 } else { 1000 };
        self.pause(max_ms).await;
    }

    fn partition(&self, fault: ClusterFault) {
        let namespaces = self.machines.namespaces().unwrap();
        for other in self.machines.indexes().filter(|&other| other != self.node) {
            if fault != ClusterFault::OutboundDropped {
                namespaces.partition(other, self.node);
            }
            if fault != ClusterFault::InboundDropped {
                namespaces.partition(self.node, other);
            }
        }
    }

    fn heal(&self) {
        self.machines.namespaces().unwrap().heal();
    }

    async fn replace_when_exited(&mut self) {
        self.machines.until_exited(self.node).await;
        let log = self.machines.node(self.node).log();
        assert!(log.contains("removed from its cluster"), "{log}");
        self.machines.replace(self.node).await;
    }

    async fn rotate_ca(&mut self) {
        let new = self.machines.run(&["cluster", "rotate-ca"]).await.ok();
        for index in self.machines.indexes() {
            let roots = self.machines.data(index).join("ca.pem");
            let read = async || std::fs::read_to_string(&roots).ok().filter(|roots| roots.contains(&new));
            eventually("the node has the new CA", read).await;
        }
        self.machines.give_clients_ca(&new);
        self.hold().await;
        self.machines.run(&["cluster", "rotate-ca", "--finish"]).await.ok();
    }

    async fn fail_disk(&mut self, calls: &'static [Call], error: Errno) {
        let node = self.node;
        let file_kind = if self.rng.random_bool(0.7) { FileKind::Journal } else { FileKind::State };
        self.machines.disks[node].disk().faults.push(Fault { calls, file_kind, after: 0, error });
        // The node exits as soon as it touches the failing file.
        self.machines.until_exited(node).await;
        self.hold().await;
        self.machines.disks[node].disk().faults.clear();
        self.machines.restart(node).await;
    }

    async fn damage_a_file(&mut self) {
        let node = self.node;
        let data = self.machines.data(self.node);
        let older = self.machines.scratch().join("older");
        self.machines.kill(node).await;
        let damage = *Damage::ALL.choose(self.rng).unwrap();
        if damage == Damage::Older {
            files::copy(&data, &older);
            self.machines.restart(node).await;
            self.hold().await;
            self.machines.until_settled().await;
            self.machines.kill(node).await;
        }
        let mut names = files::list(&data);
        names.retain(|name| {
            !name.starts_with("damaged") && damage.applies_to(&data.join(name), Some(&older.join(name)))
        });
        let name = names.choose(self.rng).expect("some file has changed");
        eprintln!(
            "    {}: {}",
            name.display(),
            damage.apply(&data.join(name), Some(&older.join(name)), self.rng)
        );
        self.probe.until_confirmed().await;
        self.machines.restart(node).await;
        self.ledger.assert_holds_on(self.machines, node).await;
        self.until_scrubbed().await;
    }

    /// Waits for the first scrub without a finding since the node's start, or for the repair of a value.
    ///
    /// Only the scrub finds damage in a file that nothing reads, such as an old journal segment. A repair
    /// that began during the next fault would take a second node out of the quorum.
    async fn until_scrubbed(&self) {
        let metric = async |name| self.machines.node(self.node).metric(name).await.unwrap_or(0.0);
        let repairs = metric(REPAIRS).await;
        let bytes = Cell::new(0.0);
        let scrubbed = async {
            while metric(LAST_SCRUB).await <= 0.0 && metric(REPAIRED_VALUES).await <= 0.0 {
                bytes.set(metric("bbq_scrub_bytes_total").await);
                sleep(Duration::from_millis(200)).await;
            }
        };
        while_progressing("a scrub finds no damage", || bytes.get(), scrubbed).await;
        if metric(REPAIRS).await > repairs {
            eprintln!("    repaired late");
        }
    }

    async fn damage_a_body(&mut self) {
        let client = self.machines.admin();
        let leader = self.machines.leader().await;
        let server = self.machines.node(leader);
        let repairs = async || server.metric(REPAIRED_VALUES).await.unwrap_or(0.0);
        let before = repairs().await;
        self.ledger.publish(&client, 1, 50).await;
        let bodies = server.data().join("bodies");
        let body = self.ledger.newest_body();
        eventually("a checkpoint has the body", async || files::find(&bodies, body)).await;
        eventually("the leader is repaired", async || {
            if repairs().await > before {
                return Some(());
            }
            // Garbage collection may have copied the body before it was damaged.
            files::damage_content(&bodies, body, files::Extent::BeyondParity);
            self.ledger.assert_holds(self.machines).await;
            sleep(Duration::from_millis(200)).await;
            None
        })
        .await;
    }

    async fn lose_a_tail(&mut self) {
        let size = self.machines.indexes().end;
        let lagging = self.nodes_from(self.node + 1, size / 2);
        let intact = self.nodes_from(self.node + 1 + size / 2, size / 2);
        self.kill(&lagging).await;
        self.hold().await;
        self.ledger.publish(&self.machines.admin(), 1, 1).await;
        self.kill(&[self.node]).await;
        self.kill(&intact).await;
        if self.rng.random() {
            files::flip_last_record(&self.machines.data(self.node));
        } else {
            files::cut_last_records(&self.machines.data(self.node), 4);
        }
        self.restart(&[&[self.node][..], &lagging].concat()).await;
        // Time for an election, which must not succeed.
        sleep(Duration::from_secs(2)).await;
        self.restart(&intact).await;
        self.until_scrubbed().await;
    }

    async fn tear_a_write(&mut self) {
        let down = self.nodes_from(self.node + 1, self.machines.indexes().end / 2);
        self.kill(&down).await;
        self.hold().await;
        self.ledger.publish(&self.machines.admin(), 1, 1).await;
        self.kill(&[self.node]).await;
        files::tear_next_record(&self.machines.data(self.node));
        self.restart(&[self.node]).await;
        self.hold().await;
        self.restart(&down).await;
    }

    async fn return_to_an_unknown_leader(&mut self) {
        // With a node down, these restarts would cost the quorum.
        self.machines.prepare_to_grow().await;
        self.machines.kill(self.node).await;
        // Learners are promoted in pairs.
        self.machines.join_spare().await;
        let leader = self.machines.join_spare().await;
        self.machines.until_voter(leader).await;
        self.machines.make_leader(leader).await;
        self.machines.restart(self.node).await;
        self.machines.until_caught_up(self.node).await;
        self.machines.remove_last().await;
        self.machines.remove_last().await;
    }

    async fn start_an_old_copy(&mut self) {
        // With a node down, these restarts would cost the quorum.
        self.machines.prepare_to_grow().await;
        let all = self.nodes_from(self.node, self.machines.indexes().end);
        self.machines.stop(self.node).await;
        let moved = self.machines.move_to_spare(self.node).await;
        self.machines.until_caught_up(moved).await;
        // Every node that has the new address in its log knows of the move.
        for &index in &all[1..] {
            self.machines.until_caught_up(index).await;
        }
        if let Some(namespaces) = self.machines.namespaces() {
            let (old_side, rest) = all.split_at(all.len() / 2 + 1);
            for &a in old_side {
                for b in rest.iter().copied().chain([moved]) {
                    namespaces.partition(a, b);
                    namespaces.partition(b, a);
                }
            }
        }
        self.machines.launch(self.node);
        self.machines.until_metric(all[1], "bbq_cluster_old_copies_total", |count| count > 0.0).await;
        self.hold().await;
        if let Some(namespaces) = self.machines.namespaces() {
            namespaces.heal();
        }
        self.machines.until_exited(self.node).await;
        let log = self.machines.node(self.node).log();
        assert!(log.contains("is an old copy of its data directory"), "{log}");
        self.machines.remove_last().await;
        self.machines.replace(self.node).await;
    }

    async fn break_lookups(&mut self) {
        let lookups = if self.rng.random() { Lookups::Slow } else { Lookups::Failing };
        let others = self.nodes_from(self.node + 1, self.machines.indexes().end - 1);
        others.iter().for_each(|&index| self.machines.set_lookups(index, lookups));
        self.machines.kill(self.node).await;
        self.hold().await;
        self.machines.restart(self.node).await;
        self.machines.until_caught_up(self.node).await;
        others.iter().for_each(|&index| self.machines.set_lookups(index, Lookups::Working));
    }

    async fn fall_far_behind(&mut self) {
        let client = self.machines.admin();
        client.create_queue("large", QueueSettings::default()).await.unwrap();
        self.machines.kill(self.node).await;
        self.probe.until_confirmed().await;
        for _ in 0..CATCH_UP_MEBIBYTES / 4 {
            try_join_all([0; 4].map(|_| client.publish("large", vec![b'x'; 1 << 20]))).await.unwrap();
        }
        self.machines.restart(self.node).await;
        self.machines.until_caught_up(self.node).await;
        client.delete_queue("large").await.unwrap();
    }
}
