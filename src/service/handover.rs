//! Handing over: what a Receive took is its caller's once the transport has taken the whole answer, and not before.
//!
//! The grant travels in the response's extensions and then in its body. A body that is dropped before its end gives
//! the grant back.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use http::Response;
use tonic::body::Body;

use crate::body;
use crate::broker::LeaseGuard;
use crate::limits::Permit;

/// Room for a large answer, until all of it has left.
pub(super) type AnswerShare = Arc<Permit<Arc<str>>>;

/// A grant on its way out. Clones are the same one.
#[derive(Clone)]
pub(super) struct Handover(Arc<Mutex<Option<LeaseGuard>>>);

impl Handover {
    pub(super) fn new(handout: LeaseGuard) -> Self {
        Self(Arc::new(Mutex::new(Some(handout))))
    }

    fn take(&self) -> Option<LeaseGuard> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// Lets a response's body keep the grant that the response carries, if it does, when it is read to its end. Its room it gives back then.
#[must_use]
pub fn hand_over(mut response: Response<Body>) -> Response<Body> {
    let extensions = response.extensions_mut();
    let mut handout = extensions.remove::<Handover>().and_then(|handover| handover.take());
    let reading = extensions.remove::<AnswerShare>();
    if handout.is_none() && reading.is_none() {
        return response;
    }
    let keep_at_end = move |inner: &mut Body, context: &mut Context<'_>| {
        let _room = &reading;
        let polled = body::poll(inner, context);
        let ended = match &polled {
            Poll::Ready(Some(Ok(frame))) => frame.is_trailers(),
            Poll::Ready(None) => true,
            Poll::Ready(Some(Err(_))) | Poll::Pending => false,
        };
        if ended {
            handout.take().into_iter().for_each(LeaseGuard::keep);
        }
        polled
    };
    response.map(|inner| body::wrap(inner, keep_at_end))
}
