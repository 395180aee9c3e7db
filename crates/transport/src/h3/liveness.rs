//! Finds out how a QUIC connection ends: whether the client closed it, is dead, or is only silent.
//!
//! A client is dead if its port is unreachable. ICMP only answers a packet, so one task probes every
//! connection that has an open call, such as a worker's stream. ICMP errors can be forged, and also follow a
//! change of address, so an error is only a suspicion.
//!
//! Invariants:
//! - An error counts only if the client has sent nothing since, and has not moved.
//! - An error that does not quote a probe's secret token has no effect on a client that answers pings.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bbq_types::Disconnect;
use quinn::{Connection, ConnectionError};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use crate::icmp::{IcmpError, IcmpSocket, PortWatch, Probe};

/// How long a client whose port is closed may at least take to speak from another address.
const MIGRATION_WAIT_MIN: Duration = Duration::from_millis(100);
/// How many round trips a live client needs to find that UDP is refused, and to resume over HTTP/2.
const FALLBACK_ROUND_TRIPS: u32 = 8;
/// How much of that time a session's own wait (`broker.session_reconnect_ms`) is expected to cover.
const FALLBACK_TIME_COVERED: Duration = Duration::from_secs(1);
/// How long the reply to a ping may take, in addition to [`ROUND_TRIPS`].
const PING_MARGIN: Duration = Duration::from_millis(500);
/// How many round trips a reply or an ICMP error may take.
const ROUND_TRIPS: u32 = 3;

/// How much early a probe may be sent, so that many probes share one wake-up.
const PROBE_SLACK: Duration = Duration::from_millis(20);
/// How many probes are sent before the task yields.
const PROBE_BATCH_MAX: usize = 512;

/// How many probes are sent after a timeout. One may be lost.
const FINAL_PROBES: usize = 2;
/// The bounds of the wait after each of those. The connection's calls are dropped only afterwards.
const FINAL_PROBE_WAIT_MIN: Duration = Duration::from_millis(100);
const FINAL_PROBE_WAIT_MAX: Duration = Duration::from_millis(500);

/// Watches the clients of one endpoint.
#[derive(Debug)]
pub(crate) struct Liveness {
    socket: Arc<IcmpSocket>,
    /// How long a connection is idle before quinn pings the client.
    keep_alive: Duration,
    probe_interval: Duration,
    /// Every watched path with the time of its next probe, earliest first.
    schedule: Mutex<VecDeque<(Instant, Weak<ProbeTarget>)>>,
}

/// One path, as the probing task sees it.
#[derive(Debug)]
struct ProbeTarget {
    connection: Connection,
    calls: TaskTracker,
    probe: Probe,
    /// Notified when the client's address is no longer that of `probe`.
    moved: Notify,
}

impl Liveness {
    /// The caller must also run [`Self::run`].
    pub(crate) fn new(socket: Arc<IcmpSocket>, keep_alive: Duration, probe_interval: Duration) -> Self {
        Self { socket, keep_alive, probe_interval, schedule: Mutex::default() }
    }

    /// Sends the probes and reads the ICMP errors, until it is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::select! {
            () = Arc::clone(&self.socket).read_errors() => {}
            never = self.send_probes() => match never {},
        }
    }

    async fn send_probes(&self) -> Infallible {
        loop {
            let first = self.lock_schedule().front().map(|&(at, _)| at);
            sleep_until(first.unwrap_or_else(|| Instant::now() + self.probe_interval)).await;
            for target in self.take_due(Instant::now()) {
                if target.has_moved() {
                    target.moved.notify_one();
                } else if !target.calls.is_empty() {
                    self.socket.send_probe(&target.probe);
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Returns the paths whose probe is due, and schedules their next one.
    fn take_due(&self, now: Instant) -> Vec<Arc<ProbeTarget>> {
        let mut schedule = self.lock_schedule();
        let due = std::iter::from_fn(|| schedule.pop_front_if(|(at, _)| *at <= now + PROBE_SLACK));
        let due: Vec<_> = due.take(PROBE_BATCH_MAX).filter_map(|(_, target)| target.upgrade()).collect();
        schedule.extend(due.iter().map(|target| (now + self.probe_interval, Arc::downgrade(target))));
        due
    }

    fn lock_schedule(&self) -> MutexGuard<'_, VecDeque<(Instant, Weak<ProbeTarget>)>> {
        self.schedule.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the connection has ended or its client is dead. In the latter case the caller must close
    /// it. The client is probed while `calls` is not empty.
    pub(super) async fn until_lost(&self, connection: &Connection, calls: &TaskTracker) -> Disconnect {
        loop {
            let mut path = self.watch(connection, calls);
            let target = Arc::clone(&path.target);
            tokio::select! {
                error = connection.closed() => return match error {
                    ConnectionError::TimedOut => self.watch(connection, calls).classify_timeout().await,
                    _ => Disconnect::Closed,
                },
                () = path.until_dead() => return Disconnect::Closed,
                () = target.moved.notified() => {}
            }
        }
    }

    /// Starts to watch and probe the client's current address.
    fn watch(&self, connection: &Connection, calls: &TaskTracker) -> Path<'_> {
        let port = self.socket.watch(connection.remote_address());
        let target = Arc::new(ProbeTarget {
            connection: connection.clone(),
            calls: calls.clone(),
            probe: port.probe(connection.local_ip()),
            moved: Notify::new(),
        });
        self.lock_schedule().push_back((Instant::now() + self.probe_interval, Arc::downgrade(&target)));
        Path { liveness: self, target, port }
    }
}

impl ProbeTarget {
    fn has_moved(&self) -> bool {
        self.connection.remote_address() != self.probe.destination()
    }
}

/// How long a client gets to speak again. On a slow or congested path that is seconds, so that a client whose
/// firewall has begun to refuse UDP does not lose its jobs.
fn wait_after_verified_error(round_trip: Duration) -> Duration {
    (FALLBACK_ROUND_TRIPS * round_trip).saturating_sub(FALLBACK_TIME_COVERED).max(MIGRATION_WAIT_MIN)
}

/// The liveness of one address of a client.
struct Path<'a> {
    liveness: &'a Liveness,
    target: Arc<ProbeTarget>,
    port: PortWatch,
}

impl Path<'_> {
    async fn until_dead(&mut self) {
        loop {
            let error = self.port.unreachable().await;
            let mut received = self.datagrams_received();
            if error == IcmpError::Verified || self.verify().await {
                received = self.datagrams_received();
                sleep(wait_after_verified_error(self.target.connection.rtt())).await;
            }
            if self.datagrams_received() == received && !self.target.has_moved() {
                return;
            }
            // The datagrams may have been the client's last ones, so don't wait for the next regular probe.
            if !self.target.has_moved() {
                self.send_probe();
            }
        }
    }

    /// Sends a probe, and returns whether a verified error arrives before a live client would have answered a
    /// ping. Some systems quote too little of a datagram for their errors to be verified.
    async fn verify(&mut self) -> bool {
        self.send_probe();
        let round_trips = ROUND_TRIPS * self.target.connection.rtt();
        let verified = async { while self.port.unreachable().await != IcmpError::Verified {} };
        timeout(self.liveness.keep_alive + PING_MARGIN + round_trips, verified).await.is_ok()
    }

    /// Probes the port of a client that timed out, which may have happened before its next regular probe.
    async fn classify_timeout(&mut self) -> Disconnect {
        let round_trips = ROUND_TRIPS * self.target.connection.rtt();
        let wait = round_trips.clamp(FINAL_PROBE_WAIT_MIN, FINAL_PROBE_WAIT_MAX);
        for _ in 0..FINAL_PROBES {
            self.send_probe();
            if timeout(wait, self.port.unreachable()).await.is_ok() || self.port.take_unreachable() {
                return Disconnect::Closed;
            }
        }
        Disconnect::Silent
    }

    fn send_probe(&self) {
        self.liveness.socket.send_probe(&self.target.probe);
    }

    fn datagrams_received(&self) -> u64 {
        self.target.connection.stats().udp_rx.datagrams
    }
}
