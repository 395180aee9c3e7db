//! Starts the listeners that translate other protocols into gRPC calls: the web page and the SQS endpoint.
//!
//! Both use TLS everywhere except on loopback. Only the SQS endpoint can be told not to.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use bbq_api::buffers::BufferPool;
use bbq_api::local::LocalClient;
use bbq_auth::Authenticator;
use bbq_sqs::{Buffers, Sqs};
use bbq_telemetry::operations::Readiness;
use bbq_transport::gateway::{self, Gateway, Listener};
use bbq_transport::tls::ServerIdentity;
use bbq_transport::{ConnectionSlots, Drain, TransportObserver};
use bbq_web::{Logins, OriginGuard, RequestBounds, Translator, Web};
use tokio::task::JoinSet;

use super::first_start;
use crate::config::Config;
use crate::service::RequestLimits;

/// The limits that a JSON request must meet before it is converted.
pub(super) fn request_bounds(config: &Config) -> RequestBounds {
    let RequestLimits { request_bytes, batch_items, .. } = config.limits;
    let retried_items = batch_items.max(RequestLimits::default().batch_items);
    RequestBounds { bytes: request_bytes, batch_items, retried_items }
}

/// The state that both listeners share.
pub(super) struct Gateways<'a> {
    pub(super) config: &'a Config,
    pub(super) identity: &'a ServerIdentity,
    pub(super) drain: &'a Drain,
    pub(super) observer: Arc<dyn TransportObserver>,
    pub(super) tasks: &'a mut JoinSet<()>,
}

impl Gateways<'_> {
    /// Starts the web listener and returns its URL.
    pub(super) fn start_web(
        &mut self,
        listener: TcpListener,
        translator: Arc<Translator>,
        logins: Arc<Logins>,
    ) -> anyhow::Result<String> {
        let address = listener.local_addr()?;
        let config = self.config;
        let on_loopback = address.ip().is_loopback();
        let guard = OriginGuard::new(on_loopback, config.tls.names.clone());
        let web = Web::new(translator, guard, logins);
        let settings = config.http2.clone();
        let slots = ConnectionSlots::new(config.web.connections_max);
        let identity = (!on_loopback).then_some(self.identity);
        let listener = Listener { gateway: Gateway::Web, socket: listener, identity, slots };
        self.tasks.spawn(gateway::serve(
            listener,
            web,
            settings,
            self.drain.clone(),
            Arc::clone(&self.observer),
        )?);
        let scheme = if on_loopback { "http" } else { "https" };
        Ok(format!("{scheme}://{}", first_start::replace_wildcard_address(address)))
    }

    /// Starts the SQS listener and returns its URL.
    pub(super) fn start_sqs(
        &mut self,
        listener: TcpListener,
        slots: ConnectionSlots,
        client: LocalClient,
        authenticator: Arc<Authenticator>,
        pool: Arc<BufferPool>,
        readiness: Readiness,
    ) -> anyhow::Result<String> {
        let address = listener.local_addr()?;
        let config = self.config;
        let on_loopback = address.ip().is_loopback();
        if config.sqs.plaintext && !on_loopback {
            tracing::warn!(
                %address,
                "the SQS endpoint has no TLS (sqs.plaintext), so the network can read its messages and replay its \
                 requests; restrict access to the port"
            );
        }
        let identity = (!on_loopback && !config.sqs.plaintext).then_some(self.identity);
        let scheme = if identity.is_some() { "https" } else { "http" };
        let idle = Duration::from_millis(config.limits.upload_idle_ms);
        let buffers = Buffers::new(pool, idle);
        let options = bbq_sqs::Options { scheme, is_disk_encrypted: config.sqs.encrypted_disk };
        let sqs = Sqs::new(client, authenticator, buffers, self.drain.clone(), readiness, options);
        let settings = config.http2.clone();
        let drain = self.drain.clone();
        let observer = Arc::clone(&self.observer);
        let listener = Listener { gateway: Gateway::Sqs, socket: listener, identity, slots };
        self.tasks.spawn(gateway::serve(listener, sqs, settings, drain, observer)?);
        Ok(format!("{scheme}://{}", first_start::replace_wildcard_address(address)))
    }
}
