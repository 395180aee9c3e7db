//! Converts the middleware's view of the caller into the service's.

use std::sync::Arc;

use bbq_types::Owner;
use http::Request;
use tonic::body::Body;

use super::audit::{self, Trail};
use super::tokens::Bearer;
use crate::middleware::identity::Identity;
use crate::middleware::peer::Peer;
use crate::middleware::refusal::{Refusal, SharedLimit};
use crate::service::Caller;
use crate::transport::{ConnectionSlot, PeerInfo};

/// The other end of the connection, as the middleware calls it.
pub(super) fn peer(request: &Request<Body>) -> Option<Peer> {
    let info = request.extensions().get::<PeerInfo>()?;
    let address = info.address.map_or_else(|| "unix".to_owned(), |address| address.to_string());
    Some(Peer {
        address,
        transport: info.transport.as_str(),
        owner: Owner::from_address(info.address),
        certificate: info.certificate.clone(),
    })
}

/// Lets the connection of a request stay for as long as the bearer's token is good.
pub(super) fn keep_connection(request: &mut Request<Body>, identity: &Identity) -> Result<(), Refusal> {
    audit::identified(request);
    // It is there until the first call that is authenticated.
    let Some(place) = request.extensions_mut().remove::<Arc<ConnectionSlot>>() else { return Ok(()) };
    let kept = place.pin(&identity.owner, identity.ended.token());
    kept.map_err(|room| Refusal::NoShare {
        of: SharedLimit::connections(place.setting()),
        owner: identity.owner.clone(),
        room,
    })
}

/// Names the caller of a request that has passed authentication.
pub(super) fn name(mut request: Request<Body>) -> Request<Body> {
    let extensions = request.extensions_mut();
    if let (Some(identity), Some(peer)) = (extensions.get::<Arc<Identity>>(), extensions.get::<Peer>()) {
        let caller = Caller {
            authority: Arc::new(Bearer(Arc::clone(identity))),
            peer: peer.address.clone(),
            transport: peer.transport,
            stream_ends_at: extensions.get::<PeerInfo>().and_then(|info| info.expires_at),
            node_gone: extensions
                .get::<PeerInfo>()
                .map(|info| info.node_disconnected.flag())
                .unwrap_or_default(),
            about: extensions.get::<Trail>().map(|trail| trail.about.clone()).unwrap_or_default(),
        };
        extensions.insert(caller);
    }
    request
}
