//! Decides which calls the audit log records, and collects their fields on the way through the stack.
//!
//! Invariants:
//! - A call that did not reach its handler is rate limited, whatever its outcome. That covers all
//!   unauthenticated callers.
//! - A call that has read or changed something is never rate limited, even if it then loses its permission.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bbq_auth::identity::Identity;
use bbq_telemetry::audit::{AuditEntry, AuditLog, Class};
use bbq_transport::PeerInfo;
use http::Request;
use tonic::body::Body;

use super::methods::{BACKUP, CANCEL_MESSAGE, CHANGES, GET_MESSAGE, READS};
use crate::middleware::metrics::{CallObserver, CallOutcome};
use crate::service::tokens::now;
use crate::service::{AuditContext, AuditFields};

/// Who made a call and what it acted on. Requests carry this extension if the audit log is enabled.
struct AuditTrail {
    log: Arc<AuditLog>,
    method: &'static str,
    peer: Option<PeerInfo>,
    identity: OnceLock<Arc<Identity>>,
    has_reached_handler: AtomicBool,
    context: AuditContext,
}

/// Logs the calls in [`CHANGES`] and [`READS`], those on another publisher's job, and every call that fails
/// authentication or authorization.
pub(super) fn observer(log: Arc<AuditLog>) -> CallObserver {
    Arc::new(move |method, request| {
        let trail = Arc::new(AuditTrail {
            log: Arc::clone(&log),
            method,
            peer: request.extensions().get::<PeerInfo>().cloned(),
            identity: OnceLock::new(),
            has_reached_handler: AtomicBool::new(false),
            context: AuditContext::enabled(),
        });
        request.extensions_mut().insert(Arc::clone(&trail));
        Some(Box::new(move |outcome| trail.end(outcome)))
    })
}

/// Records who makes an authenticated request.
pub(super) fn record_identity(request: Request<Body>) -> Request<Body> {
    let extensions = request.extensions();
    if let Some((trail, identity)) =
        extensions.get::<Arc<AuditTrail>>().zip(extensions.get::<Arc<Identity>>())
    {
        _ = trail.identity.set(Arc::clone(identity));
    }
    request
}

/// Records that a request has passed all layers, and returns the context that its handler reports to.
pub(super) fn enter_handler(extensions: &http::Extensions) -> AuditContext {
    let Some(trail) = extensions.get::<Arc<AuditTrail>>() else { return AuditContext::default() };
    trail.has_reached_handler.store(true, Ordering::Relaxed);
    // A backup can take hours, and the server may crash before it ends.
    if trail.method == BACKUP {
        trail.write(Class::Change, AuditFields::default(), "STARTED");
    }
    trail.context.clone()
}

impl AuditTrail {
    fn end(&self, outcome: CallOutcome) {
        let is_denied = ["UNAUTHENTICATED", "PERMISSION_DENIED"].contains(&outcome.name());
        let is_change = CHANGES.contains(&self.method);
        let is_foreign_job =
            [GET_MESSAGE, CANCEL_MESSAGE].contains(&self.method) && self.context.fields().request.is_some();
        if !is_denied && !is_change && !is_foreign_job && !READS.contains(&self.method) {
            return;
        }
        let fields = self.context.fields();
        let class = if self.identity.get().is_none() {
            Class::Unauthenticated
        } else if !self.has_reached_handler.load(Ordering::Relaxed) || is_denied && fields.result.is_none() {
            Class::Denied
        } else if is_change || self.method == CANCEL_MESSAGE {
            Class::Change
        } else {
            Class::Read
        };
        self.write(class, fields, outcome.name());
    }

    fn write(&self, class: Class, AuditFields { object, request, result }: AuditFields, outcome: &str) {
        let detail =
            request.into_iter().chain(result).reduce(|request, result| format!("{request}; {result}"));
        let identity = self.identity.get();
        let peer = self.peer.as_ref();
        let address = peer.map_or_default(PeerInfo::address_text);
        let entry = AuditEntry {
            token: identity.map(|identity| identity.name.as_str()),
            token_id: identity.map(|identity| identity.token_id.as_str()).filter(|id| !id.is_empty()),
            certificate: peer.and_then(|peer| peer.certificate.as_ref()?.first()),
            peer: &address,
            object: object.as_deref(),
            detail: detail.as_deref(),
            ..AuditEntry::new(now(), self.method.rsplit('/').next().unwrap_or(self.method), outcome)
        };
        self.log.write(class, entry);
    }
}
