//! Reports each call to the audit log. The middleware supplies the caller and the outcome, the service supplies the subject.

use std::sync::{Arc, OnceLock};

use http::Request;
use tonic::body::Body;

use super::methods::AUDITED;
use super::tokens::now;
use crate::middleware::identity::Identity;
use crate::middleware::metrics::Follow;
use crate::middleware::outcome::CallOutcome;
use crate::middleware::peer::Peer;
use crate::service::About;
use crate::telemetry::audit::{AuditEntry, AuditLog};

/// Collects a call's caller and subject. It is in the extensions of each request if the audit log is on.
#[derive(Clone, Default)]
pub(super) struct Trail {
    by: Arc<OnceLock<Arc<Identity>>>,
    pub(super) about: About,
}

/// The caller of this request is known.
pub(super) fn identified(request: &Request<Body>) {
    let extensions = request.extensions();
    if let (Some(trail), Some(identity)) = (extensions.get::<Trail>(), extensions.get::<Arc<Identity>>()) {
        _ = trail.by.set(Arc::clone(identity));
    }
}

/// Has calls written that change something or take everything out, and those that were refused.
pub(super) fn follow(log: Arc<AuditLog>) -> Follow {
    Arc::new(move |method, request| {
        let trail = Trail { about: About::noted(), ..Trail::default() };
        let peer = request.extensions().get::<Peer>().cloned();
        request.extensions_mut().insert(trail.clone());
        let log = Arc::clone(&log);
        Some(Box::new(move |outcome: CallOutcome| {
            let is_refused = ["UNAUTHENTICATED", "PERMISSION_DENIED"].contains(&outcome.name());
            if !is_refused && !AUDITED.contains(&method) {
                return;
            }
            let by = trail.by.get();
            let entry = AuditEntry {
                time: now(),
                token: by.map(|by| by.name.as_str()),
                token_id: by.map(|by| by.token_id.as_str()).filter(|id| !id.is_empty()),
                certificate: peer.as_ref().and_then(|peer| peer.certificate.as_ref()?.first()),
                peer: peer.as_ref().map_or("", |peer| &peer.address),
                call: method.rsplit('/').next().unwrap_or(method),
                object: trail.about.name(),
                detail: trail.about.detail(),
                outcome: outcome.name(),
            };
            if is_refused { log.write_refused(entry) } else { log.write(entry) }
        }))
    })
}
