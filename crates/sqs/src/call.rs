//! An authenticated request, and the endpoint's state that all requests share.
//!
//! Each action is a method of [`Call`], in the file of its feature.

use std::sync::{Arc, Mutex, PoisonError};

use bbq_api::buffers::Reservation;
use bbq_api::local::LocalClient;
use bbq_auth::Authenticator;
use bbq_auth::identity::Identity;
use bbq_limits::Permit;
use bbq_telemetry::operations::Readiness;
use bbq_transport::{ConnectionSlot, Drain};
use bbq_types::Owner;
use http::header::HOST;
use http::{Extensions, HeaderMap};

use crate::body::Buffers;
use crate::queue_config::{ACCOUNT, ConfigCache, Name};
use crate::signature::SignedFor;

/// The properties of the server that the endpoint reports to its clients.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The listener's scheme, `http` or `https`. It appears in queue URLs.
    pub scheme: &'static str,
    /// Whether the operator has declared the disks encrypted, which allows `SqsManagedSseEnabled`.
    pub is_disk_encrypted: bool,
}

pub(crate) struct Endpoint {
    pub(crate) client: LocalClient,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) buffers: Buffers,
    pub(crate) drain: Drain,
    pub(crate) readiness: Readiness,
    pub(crate) options: Options,
    pub(crate) configs: ConfigCache,
}

/// An authenticated request, with what its action needs to make calls and to build URLs.
pub(crate) struct Call {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) identity: Arc<Identity>,
    /// The key's namespace followed by `/`; empty for the default namespace.
    pub(crate) prefix: String,
    /// The region that the client has signed for. It only appears in ARNs.
    pub(crate) region: String,
    pub(crate) signed_for: SignedFor,
    pub(crate) headers: HeaderMap,
    /// The extensions of each gRPC call: the peer, its connection and the signer.
    pub(crate) extensions: Extensions,
    /// The memory that is reserved for a large response.
    pub(crate) response_permit: Mutex<Option<Permit<Owner>>>,
}

impl Call {
    pub(crate) fn replace_response_permit(&self, permit: Option<Permit<Owner>>) -> Option<Permit<Owner>> {
        std::mem::replace(&mut *self.response_permit.lock().unwrap_or_else(PoisonError::into_inner), permit)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The URL of a queue, as this client reaches it. A proxy that ends TLS says so in `x-forwarded-proto`.
    pub(crate) fn queue_url(&self, name: &Name) -> String {
        let is_https = self.header("x-forwarded-proto").is_some_and(|scheme| scheme.starts_with("https"));
        let scheme = if is_https { "https" } else { self.endpoint.options.scheme };
        let host = self.header(HOST.as_str()).unwrap_or("localhost");
        format!("{scheme}://{host}/{ACCOUNT}/{}", name.short())
    }

    /// The wall clock, in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        let since_epoch = (self.endpoint.authenticator.clock)().duration_since(std::time::UNIX_EPOCH);
        u64::try_from(since_epoch.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
    }

    /// A copy for work that outlives the request. It does not keep the client's connection slot, or the request's memory.
    pub(crate) fn detached(&self) -> Self {
        let mut extensions = self.extensions.clone();
        extensions.remove::<Arc<ConnectionSlot>>();
        extensions.remove::<Reservation>();
        Self {
            endpoint: Arc::clone(&self.endpoint),
            identity: Arc::clone(&self.identity),
            prefix: self.prefix.clone(),
            region: self.region.clone(),
            signed_for: self.signed_for,
            headers: HeaderMap::new(),
            extensions,
            response_permit: Mutex::default(),
        }
    }
}
