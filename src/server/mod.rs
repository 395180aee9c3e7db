//! Assembles and runs the server.
//!
//! Startup goes from the inside out (store, broker, services, listeners) and shutdown from the outside in
//! (readiness, streams, connections, broker, store), so that no component outlives one that it depends on.

mod admin_token;
mod advice;
mod audit;
mod check;
mod connections;
mod first_start;
mod gateways;
mod jwks;
mod memory;
mod methods;
mod ports;
mod proxy_rules;
mod public;
mod readiness;
mod reload;
mod renewal;
mod reset_key;
mod signals;
mod stack;
mod tokens;
mod trial_start;

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use admin_token::AdminTokenIssuer;
pub use admin_token::request_admin_token;
pub use advice::{DirectoryOwner, with_advice};
use anyhow::Context as _;
use bbq_api::local::LocalClient;
use bbq_auth::Authenticator;
use bbq_auth::tokens::TokenTable;
use bbq_broker::QueueMetrics;
use bbq_limits::threads::movable;
use bbq_os::files;
use bbq_telemetry::operations::{
    MetricsSources, OperationsListener, Phase, Readiness, router as operations_router,
};
use bbq_transport::h2::{self, PlainListener};
use bbq_transport::socket::bind_tcp;
use bbq_transport::tls::{GeneratedCertificate, GeneratedFiles};
use bbq_transport::{Drain, ListenerEnv, StreamPool, WindowPool, h3, http1, quic};
use bbq_web::{IssueCodes, Logins, Translator};
pub use check::check;
use gateways::Gateways;
use signals::{SignalAction, Signals};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, JoinSet};
pub use trial_start::trial_start;

pub(crate) use crate::cluster::is_damage;
use crate::cluster::{
    self, BuildStack, Cause, Cluster, ClusterAdmin, Formed, Hooks, NodeContext, NodeIdentity,
    PeerConnections, Route, Router, Startup,
};
pub use crate::cluster::{ForcedCluster, force_new_cluster};
use crate::config::{Config, ConfigSources, PlaintextAddress};
use crate::middleware::admission;
use crate::middleware::compression::Inflating;
use crate::middleware::content_type::ByContentType;
use crate::middleware::metrics::CallObserver;
use crate::middleware::proxy::BehindProxies;
use crate::middleware::upload::{MemoryPressure, UploadLayer};
use crate::service::tokens::Tokens;
use crate::service::{self, ClusterServer, Services};

/// The task that runs the broker.
type BrokerTask = JoinHandle<anyhow::Result<()>>;

/// The timeout of the final checkpoint. That checkpoint writes at most a few seconds' worth of publishes, so
/// reaching the timeout means that it is stuck.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(60);

/// The addresses that the server listens on.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// HTTP/2 and HTTP/1.1 over TCP and, if `has_http3`, HTTP/3 over UDP.
    pub calls: SocketAddr,
    pub has_http3: bool,
    /// Health and metrics.
    pub operations: Option<SocketAddr>,
    /// HTTP/2 without TLS.
    pub plaintext: Option<PlaintextAddress>,
    /// The URL of the web page.
    pub web: Option<String>,
    /// The URL of the SQS endpoint.
    pub sqs: Option<String>,
}

/// Runs the server until SIGTERM or SIGINT, or until the store fails.
///
/// It reloads the quotas from `sources`, from which `config` was loaded.
///
/// It calls `ready` once the listeners are running, and installs the process-wide logger, metrics recorder
/// and signal handlers.
///
/// # Errors
/// If the server cannot start, or the store fails.
pub async fn run(
    config: Config,
    sources: ConfigSources,
    ready: impl FnOnce(&Addresses),
) -> anyhow::Result<()> {
    // Before any file is written, including the audit log.
    bbq_store::check_format_version(&config.data_dir)?;
    bbq_store::check_no_unfinished_restore(&config.data_dir)?;
    let _log_guard = bbq_telemetry::logs::install(&config.log)?;
    let metrics = bbq_telemetry::metrics::install()?;
    memory::report_budget(&config);
    let mut signals = Signals::listen()?;
    let readiness = Readiness::new();
    let slots = connections::slots(&config)?;
    let (spans, exporter) = bbq_telemetry::traces::start(&config.tracing)?.unzip();
    let (audit, _audit_guard) =
        bbq_telemetry::audit::AuditLog::open(&config.audit, service::tokens::now)?.unzip();
    let audit = audit.map(Arc::new);
    let observers = stack::call_observers(spans, audit.clone());
    let config_reloader = reload::ConfigReloader::new(&config, sources, audit.clone());
    jwks::check_local_files(&config.jwt)?;
    files::verify(&config.data_dir, files::Origin::Explicit, files::Content::Secret).context("data_dir")?;

    let first_secrets = admin_token::FirstSecrets::read(&config)?;
    let first_authority = first_start::read_authority(&config)?;
    let secrets = [
        &config.cluster.secret_file,
        &config.auth.admin_token_file,
        &config.auth.app_token_file,
        &config.tls.ca_file,
    ];
    for path in secrets.into_iter().flatten() {
        files::warn_if_readable(path);
    }

    let node_identity = NodeIdentity::load_to_serve(&config.data_dir)?;
    // Bind first, so that a port conflict is reported before a possibly long recovery.
    let (sockets, config) = ports::bind(config, node_identity.as_ref())?;
    let grpc_address = sockets.address()?;
    // A closed port makes clients fall back to HTTP/2 at once.
    let udp_socket = (!config.mesh).then_some(sockets.udp);
    let web_listener = ports::bind_web(&config, grpc_address).context("web.listen")?;
    let sqs_listener = config.sqs.listen.0.map(bind_tcp).transpose().context("sqs.listen")?;
    let mut tasks = JoinSet::new();
    let reload_requests = Arc::new(Notify::new());
    tasks.spawn(config_reloader.run(Arc::clone(&reload_requests)));
    let pressure = MemoryPressure::new(config.budget);
    tasks.spawn(memory::monitor(pressure.clone()));
    let queue_metrics = Arc::new(Mutex::new(None::<QueueMetrics>));
    let exported_metrics = Arc::clone(&queue_metrics);
    let per_queue =
        Arc::new(move || lock_ignoring_poison(&exported_metrics).as_ref().map_or_default(QueueMetrics::text));
    let metrics_sources = MetricsSources { recorded: metrics, per_queue };
    let operations = start_operations_listener(&config, metrics_sources, &readiness, &mut tasks).await?;

    let mut context =
        NodeContext { config: Arc::new(config.clone()), listen: grpc_address, founding_offer: None };
    let peers = PeerConnections::new(&config, audit.clone());
    let joining = async {
        context.check_listed()?;
        // A member restarts.
        if node_identity.is_some() {
            return Ok(true);
        }
        // A single server, which may admit others later.
        if config.cluster.peers.is_empty() {
            context.check_may_serve_alone()?;
            return Ok(false);
        }
        readiness.set(Phase::Forming);
        let formed = cluster::form(&context, &sockets.tcp).await?;
        readiness.set(Phase::Starting);
        if let Formed::Founder(offer) = formed {
            context.founding_offer = Some(offer);
        }
        anyhow::Ok(formed == Formed::Member)
    };
    let is_member = tokio::select! {
        biased;
        is_member = joining => is_member?,
        () = signals.shutdown() => return Ok(()),
    };
    // This locks the data directory, so it comes before anything that writes a certificate.
    let started = if is_member {
        tokio::select! {
            started = cluster::start(&context, &peers) => started?,
            () = signals.shutdown() => return Ok(()),
        }
    } else {
        cluster::start(&context, &peers).await?
    };
    let certificate = if is_member {
        first_start::open_generated(&context, |path, names| {
            Ok(GeneratedCertificate::for_member(path, names))
        })?
    } else {
        if let Some(authority) = &first_authority {
            GeneratedFiles::in_directory(&config.data_dir).provide_authority(authority)?;
        }
        first_start::open_generated(&context, GeneratedCertificate::for_standalone)?
    };
    if is_member && let Startup::Recovered(node) = &started {
        let recovered = node.1.config.borrow().clone();
        renewal::derive_from(&recovered, &certificate).await;
    }
    let tls_file_stamps = renewal::read_file_stamps(&config.tls);
    let (identity, ca) = first_start::load_tls_identity(&config, &certificate)?;
    tasks.spawn(renewal::watch_expiry(Arc::clone(&certificate), identity.clone()));
    tasks.spawn(renewal::watch_files(config.tls.clone(), tls_file_stamps, identity.clone()));
    tasks.spawn(renewal::maintain_generated(Arc::clone(&certificate)));
    // 0 means that there has been no backup since startup.
    metrics::gauge!("bbq_last_backup_timestamp_seconds").set(0.0);
    let is_new_member = matches!(&started, Startup::NeedsRepair(repair) if repair.cause == Cause::NoData);
    let tokens = Arc::new(TokenTable::default());
    let authenticator = tokens::start_authenticator(&config, Arc::clone(&tokens), &mut tasks);

    let uploads = stack::upload_layer(&config, pressure);
    let buffers = Arc::clone(uploads.pool());
    let public = public::build(&config, &readiness, observers.clone(), uploads.clone())?;
    // The other services and their middleware are built each time this node becomes leader.
    let hooks = Hooks {
        build_stack: stack_builder(
            config.clone(),
            queue_metrics,
            Arc::clone(&authenticator),
            observers,
            uploads.clone(),
        ),
        on_addresses: {
            let config = config.clone();
            Box::new(move |addresses| first_start::update_profile_addresses(&config, addresses))
        },
        certificate: Arc::clone(&certificate),
    };
    let cluster = Cluster::new(context, peers, Arc::clone(&authenticator), hooks);
    tasks.spawn(tokens::save_last_use_hourly(Arc::clone(&tokens), Arc::clone(&cluster)));
    let on_peer_connection = cluster.peer_connection_handler();
    let web_address = web_listener.as_ref().map(TcpListener::local_addr).transpose()?;
    let logins = Arc::new(Logins::new(web_address, methods::forbidden_to_web_sessions(), audit.clone()));
    let admission = admission::layer(stack::admission_settings(&config, uploads.pressure().clone()));
    let router = Router::new(Arc::clone(&cluster), public, uploads, admission);
    let router = IssueCodes::new(router, Arc::clone(&logins));
    let mut route = cluster.route();
    let mut broker_task: BrokerTask = tokio::spawn(movable(Arc::clone(&cluster).run(started)));
    let admin_tokens = AdminTokenIssuer {
        config: config.clone(),
        address: grpc_address,
        ca,
        table: Arc::clone(&tokens),
        cluster: Arc::clone(&cluster),
        audit,
        first_secrets,
    };
    if is_new_member {
        admin_tokens.write_first_profile()?;
    }
    if !is_member {
        tokio::select! {
            _ = route.wait_for(|route| !matches!(route, Route::NoLeader)) => {}
            result = &mut broker_task => return result.context("the broker's task failed")?,
        }
        if let Err(error) = admin_tokens.start_standalone().await {
            // If the broker has failed, its error names the cause.
            cluster.stop();
            broker_task.await.context("the broker's task failed")??;
            return Err(error);
        }
        if !config.cluster.peers.is_empty() {
            ClusterAdmin(Arc::clone(&cluster)).bootstrap().await.context("cannot found the cluster")?;
            tracing::info!("founded the cluster; it serves once the other peers have joined");
        }
    }
    tasks.spawn(admin_tokens.serve_requests());

    // All listeners share one router, which serves locally or forwards to the leader.
    let client = LocalClient::new(router.clone());
    let translator = Arc::new(Translator::new(
        client.clone(),
        Arc::clone(&authenticator),
        gateways::request_bounds(&config),
        Arc::clone(&buffers),
    )?);
    let router = BehindProxies::new(Inflating::new(router, Arc::clone(&translator)), &config.auth.proxies);
    let service = ByContentType::new(router, Arc::clone(&translator));
    let drain = match config.limits.connection_age_ms {
        0 => Drain::new(),
        age => Drain::new().with_connection_age(Duration::from_millis(age)),
    };
    metrics::gauge!("bbq_connections_max").set(slots.capacity() as f64);
    let observer = connections::observer();
    let http2 = config.http2.clone();
    let env = ListenerEnv {
        drain: drain.clone(),
        observer: observer.clone(),
        slots: slots.clone(),
        windows: WindowPool::new(config.budget),
        streams: StreamPool::new(config.budget),
    };
    let alt_svc_port = udp_socket.is_some().then_some(grpc_address.port());
    if let Some(socket) = udp_socket {
        let reset_key = reset_key::load_or_create(&config.data_dir);
        let endpoint = quic::endpoint(socket, &identity, &config.quic, &reset_key)?;
        tasks.spawn(h3::serve(
            endpoint,
            identity.clone(),
            service.clone(),
            config.http3.clone(),
            env.clone(),
        ));
    }
    tasks.spawn(h2::serve_tls(
        sockets.tcp,
        (&identity, Some(on_peer_connection)),
        service.clone(),
        http2.clone(),
        alt_svc_port,
        env.clone(),
    )?);
    if let Some(listener) = bind_plaintext(&config)? {
        // A sidecar puts all callers on the same connections.
        let settings = if config.mesh { http2.for_shared_connections() } else { http2 };
        tasks.spawn(h2::serve_plain(listener, service.clone(), settings, env));
    }
    let mut gateways =
        Gateways { config: &config, identity: &identity, drain: &drain, observer, tasks: &mut tasks };
    let web = web_listener.map(|listener| gateways.start_web(listener, translator, logins)).transpose()?;
    let start_sqs =
        |listener| gateways.start_sqs(listener, slots, client, authenticator, buffers, readiness.clone());
    let sqs = sqs_listener.map(start_sqs).transpose()?;

    tasks.spawn(readiness::track(&cluster, readiness.clone()));
    if is_new_member {
        tokio::select! {
            () = async { while cluster.config().cluster_id == 0 && route.changed().await.is_ok() {} } => {}
            result = &mut broker_task => return result.context("the broker's task failed")?,
            () = signals.shutdown() => return Ok(()),
        }
        renewal::derive_from(&cluster.config(), &certificate).await;
    }
    if let Some(authority) = &first_authority {
        first_start::warn_if_unused(&config, authority);
    }
    ready(&Addresses {
        calls: grpc_address,
        has_http3: alt_svc_port.is_some(),
        operations,
        plaintext: config.plaintext.listen.0.clone(),
        web,
        sqs,
    });
    tasks.spawn(readiness::notify_systemd(readiness.subscribe()));

    let reload = || {
        reload_requests.notify_one();
        renewal::reload(&config.tls, &identity);
    };
    let result = wait_for_shutdown(&mut signals, &mut broker_task, &mut tasks, reload).await;
    if let Err(error) = result {
        readiness.set(Phase::Failed);
        // The broker has failed all pending calls. Let those errors reach the clients before exiting.
        drain.begin();
        if tokio::time::timeout(drain_timeout(&config), drain.finished()).await.is_err() {
            tracing::warn!(
                connections = drain.connections(),
                "some clients did not disconnect in time (drain_timeout_ms)"
            );
        }
        return Err(error);
    }
    readiness.set(Phase::Draining);
    tokio::select! {
        stopped = stop(&config, &cluster, (&drain, &tokens), broker_task) => stopped?,
        () = signals.interrupt() => anyhow::bail!(
            "Ctrl-C interrupted the shutdown; no data is lost, the next start replays the journal"
        ),
    }
    if let Some(exporter) = exporter {
        exporter.finish().await;
    }
    Ok(())
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the hook that builds the service stack when this node becomes leader.
fn stack_builder(
    config: Config,
    queue_metrics: Arc<Mutex<Option<QueueMetrics>>>,
    authenticator: Arc<Authenticator>,
    observers: Vec<CallObserver>,
    uploads: UploadLayer,
) -> BuildStack {
    Box::new(move |handle, cluster| {
        *lock_ignoring_poison(&queue_metrics) = Some(handle.queue_metrics());
        tokio::spawn(bbq_broker::refresh_oldest_message_times(handle.clone()));
        let ttl_max = Duration::from_millis(config.auth.token_ttl_max_ms);
        let tokens = Tokens::new(Arc::clone(&authenticator), handle.clone(), ttl_max);
        let services = Services::new(handle, config.limits.clone(), tokens);
        Ok(stack::build(
            &config,
            (&services, ClusterServer::new(Arc::new(ClusterAdmin(cluster)))),
            Arc::clone(&authenticator),
            observers.clone(),
            uploads.clone(),
        ))
    })
}

/// Handles SIGHUP until a shutdown signal arrives or a task fails.
async fn wait_for_shutdown(
    signals: &mut Signals,
    broker_task: &mut BrokerTask,
    tasks: &mut JoinSet<()>,
    reload: impl Fn(),
) -> anyhow::Result<()> {
    loop {
        tokio::select! {
            action = signals.next() => match action {
                SignalAction::Shutdown => return Ok(()),
                SignalAction::Reload => reload(),
            },
            result = &mut *broker_task => {
                result.context("the broker's task failed")??;
                anyhow::bail!("the broker ended unexpectedly");
            }
            Some(result) = tasks.join_next() => {
                result.context("a listener failed")?;
                anyhow::bail!("a listener ended unexpectedly");
            }
        }
    }
}

/// Shuts down gracefully: transfers leadership, drains the connections, and writes a final checkpoint.
async fn stop(
    config: &Config,
    cluster: &Arc<Cluster>,
    (drain, tokens): (&Drain, &Arc<TokenTable>),
    broker_task: BrokerTask,
) -> anyhow::Result<()> {
    tokens::save_last_use(tokens, cluster).await;
    cluster.retire().await;
    tracing::info!("draining: rejecting new calls and finishing those in flight");
    let timed_drain = tokio::time::timeout(drain_timeout(config), async {
        drain.begin();
        cluster.finish_forwarded_streams();
        if let Some(handle) = cluster.broker_handle() {
            handle.drain().await;
        }
        drain.finished().await;
    });
    if timed_drain.await.is_err() {
        tracing::warn!(
            connections = drain.connections(),
            "aborting calls that did not finish in time (drain_timeout_ms)"
        );
    }
    cluster.stop();
    let broker_exit = tokio::time::timeout(FINAL_CHECKPOINT_TIMEOUT, broker_task);
    broker_exit
        .await
        .context("the final checkpoint timed out; no data is lost, the next start replays the journal")?
        .context("the broker's task failed")??;
    tracing::info!("stopped after a final checkpoint");
    Ok(())
}

fn drain_timeout(config: &Config) -> Duration {
    Duration::from_millis(config.drain_timeout_ms)
}

async fn start_operations_listener(
    config: &Config,
    metrics: MetricsSources,
    readiness: &Readiness,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<Option<SocketAddr>> {
    let Some(address) = config.operations_listen.0 else { return Ok(None) };
    let operations = OperationsListener::bind(address)?;
    let address = operations.address();
    if !address.ip().is_loopback() {
        tracing::warn!(
            %address,
            "health and metrics (operations_listen) are exposed without authentication or TLS, and reveal \
             queue names and sizes; restrict access to the port, or listen on 127.0.0.1"
        );
    }
    tasks.spawn(bbq_telemetry::metrics::upkeep(metrics.recorded.clone()));
    let advertised_host = config.advertise.rsplit_once(':').map(|(host, _)| host.to_owned());
    let names = config.tls.names.iter().cloned().chain(advertised_host).collect();
    let routes = operations_router(readiness.clone(), metrics, names);
    // The listener is not drained, so probes get a response until the process exits.
    tasks.spawn(http1::serve(operations.into_listener(), routes, config.operations.clone()));
    Ok(Some(address))
}

fn bind_plaintext(config: &Config) -> anyhow::Result<Option<PlainListener>> {
    Ok(match &config.plaintext.listen.0 {
        Some(PlaintextAddress::Tcp(address)) => Some(PlainListener::tcp(*address)?),
        Some(PlaintextAddress::Unix(path)) => Some(PlainListener::unix(path)?),
        None => None,
    })
}

#[cfg(test)]
mod tests;
