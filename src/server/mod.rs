//! The server: everything wired together, from top to bottom.
//!
//! It starts from the inside out (store, broker, services, listeners) and ends from the outside in (readiness,
//! streams, connections, broker, store), so that nothing is ever asked of what is not there.

mod audit;
mod caller;
mod check;
mod connections;
mod first_start;
mod jwks;
mod methods;
mod ports;
mod private;
mod renewal;
mod signals;
mod stack;
mod tokens;

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
pub use check::check;
pub use first_start::PAGE;
use signals::{SignalMeaning, Signals};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::broker::{self, QueueMetrics};
use crate::cluster::{
    self, BuildStack, Cluster, ClusterAdmin, Hooks, Membership, NodeContext, PeerConnections, Route, Router,
};
pub use crate::cluster::{ForcedCluster, force_new_cluster};
use crate::config::{Config, PlaintextAddress};
use crate::middleware::authenticator::Authenticator;
use crate::middleware::metrics::Follow;
use crate::middleware::tokens::TokenTable;
use crate::service::{self, ClusterServer, Services};
use crate::telemetry;
use crate::telemetry::operations::{Exported, Operations, Phase, Readiness, router};
use crate::transport::h2::{self, PlainListener};
use crate::transport::nodes::Dialer;
use crate::transport::tls::ServerIdentity;
use crate::transport::{Drain, TransportObserver, browsers, h3, http1, quic};
use crate::web::{Guard, Web};

/// The broker's task, and its end.
type Running = JoinHandle<anyhow::Result<()>>;

/// How long the last checkpoint may take. It writes at most a few seconds' worth of publishes.
/// A checkpoint that takes longer is hanging.
const LAST_CHECKPOINT: Duration = Duration::from_secs(60);

/// Where the server can be reached.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// HTTP/3 over UDP and HTTP/2 over TCP.
    pub calls: SocketAddr,
    /// Health and metrics.
    pub operations: Option<SocketAddr>,
    /// HTTP/2 without TLS.
    pub plaintext: Option<PlaintextAddress>,
    /// The page for browsers, as they write it.
    pub web: Option<String>,
}

/// Serves until a signal ends it, or the store fails. With a join token, it joins a cluster first. Calls `ready` once it can be reached. Takes
/// over this process's logs, metrics and signals.
///
/// # Errors
/// If it can't start, each with the way out, or if the store failed.
pub async fn run(config: Config, ticket: Option<&str>, ready: impl FnOnce(&Addresses)) -> anyhow::Result<()> {
    let _logs = telemetry::logs::install(&config.log)?;
    let metrics = telemetry::metrics::install()?;
    let mut signals = Signals::listen()?;
    let readiness = Readiness::new();
    let config = Config { http2: connections::fitting(&config)?, ..config };
    let (spans, exporter) = telemetry::traces::start(&config.tracing)?.unzip();
    let (audit, _audit) = telemetry::audit::AuditLog::open(&config.audit)?.unzip();
    let follow = stack::follow(spans, audit);
    jwks::check(&config.jwt)?;

    // The sockets first: a port in use should not cost a recovery, nor look like one.
    let membership = Membership::load(&config.data_dir)?;
    let (sockets, config) = ports::bind(config, ticket.is_some(), membership.as_ref())?;
    let calls = sockets.address()?;
    let browsers = ports::web(&config, calls).context("web.listen")?;
    let mut tasks = JoinSet::new();
    let queue_metrics = Arc::new(Mutex::new(None::<QueueMetrics>));
    let shown = Arc::clone(&queue_metrics);
    let more = Arc::new(move || locked(&shown).as_ref().map(QueueMetrics::text).unwrap_or_default());
    let exported = Exported { recorded: metrics, more };
    let operations = operations(&config, exported, &readiness, &mut tasks).await?;

    // The data: without a cluster, nothing else touches the directory before it is open and locked. A node of a cluster may have to get its
    // data from others, for which it needs its certificate.
    let home = NodeContext { config: Arc::new(config.clone()), listen: calls };
    let links = PeerConnections::new();
    if let Some(ticket) = ticket {
        tokio::select! {
            joined = cluster::join(&home, ticket) => joined?,
            () = signals.end() => return Ok(()),
        }
    }
    let is_member = ticket.is_some() || membership.is_some();
    let alone = if is_member { None } else { Some(cluster::start(&home, &links).await?) };
    let stamps = renewal::stamps(&config.tls);
    let (identity, ca) = first_start::identity(&config)?;
    renewal::show_end(&identity);
    tasks.spawn(renewal::follow_files(config.tls.clone(), stamps, identity.clone()));
    tasks.spawn(renewal::follow_own(config.clone(), identity.clone()));
    // None since the start.
    metrics::gauge!("bbq_last_backup_timestamp_seconds").set(0.0);
    if let Some(dialer) = Dialer::new(&identity)? {
        links.set_dialer(dialer);
    }
    let started = match alone {
        Some(started) => started,
        None => tokio::select! {
            started = cluster::start(&home, &links) => started?,
            () = signals.end() => return Ok(()),
        },
    };
    let agreed = started.1.config.borrow().tokens.clone();
    let tokens = first_start::tokens(&config, calls, ca, is_member.then_some(&agreed))?;
    let authenticator = tokens::authenticator(&config, Arc::clone(&tokens), &mut tasks);

    // The services, and the stack above them, once this node leads.
    let health = Arc::new(Mutex::new(None));
    let hooks = Hooks {
        build_stack: build(
            config.clone(),
            queue_metrics,
            Arc::clone(&health),
            Arc::clone(&authenticator),
            follow,
        ),
        on_addresses: {
            let config = config.clone();
            Box::new(move |addresses| first_start::reach(&config, addresses))
        },
    };
    let cluster = Cluster::new(home, links, authenticator, hooks);
    tasks.spawn(tokens::save_uses_hourly(Arc::clone(&tokens), Arc::clone(&cluster)));
    let on_frames = cluster.on_frames();
    let front = cluster.router();
    let mut place = cluster.route();
    let mut running: Running = tokio::spawn(Arc::clone(&cluster).run(started));
    if !is_member {
        tokio::select! {
            _ = place.wait_for(|place| !matches!(place, Route::NoLeader)) => {}
            ended = &mut running => return ended.context("the broker's task failed")?,
        }
    }

    // The listeners, all with the same front.
    let drain = match config.limits.connection_age_ms {
        0 => Drain::new(),
        age => Drain::new().with_connection_age(Duration::from_millis(age)),
    };
    let observer = connections::observer();
    let endpoint = quic::endpoint(sockets.udp, &identity, &config.quic)?;
    let (http3, http2) = (config.http3.clone(), config.http2.clone());
    tasks.spawn(h3::serve(endpoint, identity.clone(), front.clone(), http3, drain.clone(), observer.clone()));
    tasks.spawn(h2::serve_tls(
        sockets.tcp,
        (&identity, Some(on_frames)),
        front.clone(),
        http2.clone(),
        Some(calls.port()),
        drain.clone(),
        observer.clone(),
    )?);
    if let Some(listener) = plaintext(&config)? {
        tasks.spawn(h2::serve_plain(listener, front.clone(), http2, drain.clone(), observer.clone()));
    }
    let web = match browsers {
        Some(listener) => Some(web(listener, front, &config, &identity, (&drain, observer), &mut tasks)?),
        None => None,
    };
    first_start::page(&config, web.as_deref())?;

    tasks.spawn(show_readiness(place, readiness.clone()));
    ready(&Addresses { calls, operations, plaintext: config.plaintext.listen.0.clone(), web });

    let ended = serve(&mut signals, &mut running, &mut tasks, &identity).await;
    if let Err(error) = ended {
        readiness.set(Phase::Failed);
        // The broker has told everyone who waits why; that must reach them before the process ends.
        drain.begin();
        if tokio::time::timeout(bound(&config), drain.finished()).await.is_err() {
            tracing::warn!(
                connections = drain.connections(),
                "some clients did not disconnect in time (drain_timeout_ms)"
            );
        }
        return Err(error);
    }
    let reporter = locked(&health).take();
    if let Some(mut health) = reporter {
        health.set_service_status("", ServingStatus::NotServing).await;
        // Ends the streams that watch it, which would otherwise hold up the drain.
        health.clear_service_status("").await;
    }
    readiness.set(Phase::Draining);
    tokio::select! {
        stopped = stop(&config, &cluster, (&drain, &tokens), running) => stopped?,
        () = signals.end() => anyhow::bail!(
            "ended by a second signal before the last checkpoint; nothing is lost, the next start reads the journal"
        ),
    }
    if let Some(exporter) = exporter {
        exporter.finish().await;
    }
    Ok(())
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Builds the stack that answers calls while this node leads.
fn build(
    config: Config,
    queue_metrics: Arc<Mutex<Option<QueueMetrics>>>,
    health: Arc<Mutex<Option<HealthReporter>>>,
    authenticator: Arc<Authenticator>,
    follow: Vec<Follow>,
) -> BuildStack {
    Box::new(move |handle, cluster| {
        *locked(&queue_metrics) = Some(handle.queue_metrics());
        tokio::spawn(broker::read_ages(handle.clone()));
        let table = Arc::new(tokens::ServedTokens::new(&config, Arc::clone(&authenticator)));
        let services = Services::new(handle, config.limits.clone(), table);
        // It says that it serves, until it is told otherwise.
        let (reporter, health_service) = tonic_health::server::health_reporter();
        *locked(&health) = Some(reporter);
        stack::build(
            &config,
            (&services, ClusterServer::new(Arc::new(ClusterAdmin(cluster)))),
            health_service,
            Arc::clone(&authenticator),
            follow.clone(),
        )
    })
}

/// Ready is who answers calls, or knows who does.
async fn show_readiness(mut place: watch::Receiver<Route>, readiness: Readiness) {
    loop {
        let phase = match &*place.borrow_and_update() {
            Route::NoLeader | Route::Deposed => Phase::Leaderless,
            Route::Forward(_) | Route::Local(_) => Phase::Ready,
        };
        readiness.show(phase);
        if place.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Waits for the end: a signal, or the broker's own.
async fn serve(
    signals: &mut Signals,
    running: &mut Running,
    tasks: &mut JoinSet<()>,
    identity: &ServerIdentity,
) -> anyhow::Result<()> {
    loop {
        tokio::select! {
            told = signals.next() => match told {
                SignalMeaning::End => return Ok(()),
                SignalMeaning::Reload => renewal::reload(identity),
            },
            ended = &mut *running => {
                ended.context("the broker's task failed")??;
                anyhow::bail!("the broker ended unexpectedly");
            }
            Some(ended) = tasks.join_next() => {
                ended.context("a listener failed")?;
                anyhow::bail!("a listener ended unexpectedly");
            }
        }
    }
}

/// Ends in order: streams give back what they hold, connections finish, then a last checkpoint.
async fn stop(
    config: &Config,
    cluster: &Arc<Cluster>,
    (drain, tokens): (&Drain, &Arc<TokenTable>),
    running: Running,
) -> anyhow::Result<()> {
    tokens::save_uses(tokens, cluster).await;
    if cluster.handle().is_some() && cluster.config().voters.len() > 1 {
        tracing::info!("another node takes over");
        if let Err(error) =
            service::ClusterControl::transfer_leader(&ClusterAdmin(Arc::clone(cluster)), 0).await
        {
            tracing::warn!(%error, "no other node took over; one will once this one is gone");
        }
    }
    tracing::info!("draining: new calls are refused, those in flight finish");
    let in_time = tokio::time::timeout(bound(config), async {
        drain.begin();
        cluster.stop_forwarding();
        if let Some(handle) = cluster.handle() {
            handle.drain().await;
        }
        drain.finished().await;
    });
    if in_time.await.is_err() {
        tracing::warn!(
            connections = drain.connections(),
            "calls that did not finish in time are cut (drain_timeout_ms)"
        );
    }
    cluster.stop();
    let last = tokio::time::timeout(LAST_CHECKPOINT, running);
    last.await
        .context("the last checkpoint takes too long; nothing is lost, the next start reads the journal")?
        .context("the broker's task failed")??;
    tracing::info!("stopped; everything is in a checkpoint");
    Ok(())
}

/// How long clients may take to go.
fn bound(config: &Config) -> Duration {
    Duration::from_millis(config.drain_timeout_ms)
}

async fn operations(
    config: &Config,
    metrics: Exported,
    readiness: &Readiness,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<Option<SocketAddr>> {
    let Some(address) = config.operations_listen.0 else { return Ok(None) };
    let operations = Operations::bind(address).await?;
    let address = operations.address();
    if !address.ip().is_loopback() {
        tracing::warn!(
            %address,
            "health and metrics have neither authentication nor TLS, and others may reach them there (operations_listen): they show names \
             and sizes of queues; keep strangers away from that port, or listen on 127.0.0.1"
        );
    }
    tasks.spawn(telemetry::metrics::upkeep(metrics.recorded.clone()));
    let router = router(readiness.clone(), metrics);
    // It is up until the process ends: whoever asks during a drain gets an answer.
    tasks.spawn(http1::serve(operations.into_listener(), router, config.operations.clone()));
    Ok(Some(address))
}

fn plaintext(config: &Config) -> anyhow::Result<Option<PlainListener>> {
    Ok(match &config.plaintext.listen.0 {
        Some(PlaintextAddress::Loopback(address)) => Some(PlainListener::tcp(*address)?),
        Some(PlaintextAddress::Unix(path)) => Some(PlainListener::unix(path)?),
        None => None,
    })
}

/// Serves the page and calls as JSON. Says where.
fn web(
    listener: TcpListener,
    front: Router,
    config: &Config,
    identity: &ServerIdentity,
    (drain, observer): (&Drain, Arc<dyn TransportObserver>),
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<String> {
    let address = listener.local_addr()?;
    // Others could listen in without TLS.
    let on_loopback = address.ip().is_loopback();
    let guard = Guard::new(on_loopback, config.tls.names.clone());
    let web = Web::new(front, guard, config.limits.request_bytes)?;
    let identity = (!on_loopback).then_some(identity);
    let bounds = (config.web.connections_max, config.http2.clone());
    tasks.spawn(browsers::serve((listener, identity), web, bounds, drain.clone(), observer)?);
    Ok(format!("http{}://{}", if on_loopback { "" } else { "s" }, first_start::reachable(address)))
}

#[cfg(test)]
mod tests;
