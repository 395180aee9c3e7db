//! The gate before the leader's stack. It knows which calls have begun, and holds new ones during a handover.
//!
//! Invariants:
//! - A call takes its [`Pass`] while it holds the route, and the gate opens only after the route has changed. So no
//!   call reaches the old leader's stack unnoticed.
//! - A held call has had no effect, and can be sent anywhere.

use bbq_limits::Permit;
use bbq_transport::FinishSignal;
use bbq_types::Owner;
use bytes::BytesMut;
use futures_util::{StreamExt as _, stream};
use http::Request;
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::body::Body;

/// The kinds of calls, by what happens to them when a node stops or hands over its leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// It ends after its last delivery, and does not move to another leader.
    Subscribe,
    /// It is asked to answer now.
    LongPoll,
    /// An endless stream that holds nothing. It is cut off.
    Watch,
    /// A handover waits for its response.
    Bounded,
    /// A handover does not wait for it, because it may be the call for that handover, or come without a token.
    Untracked,
}

impl CallKind {
    pub(super) fn of(request: &Request<Body>) -> Self {
        match request.uri().path() {
            "/bbq.v1.QueueService/Subscribe" => Self::Subscribe,
            "/bbq.v1.QueueService/Receive" | "/bbq.v1.QueueService/GetMessage" => Self::LongPoll,
            "/bbq.v1.AdminService/WatchStats" | "/externalscaler.ExternalScaler/StreamIsActive" => {
                Self::Watch
            }
            "/bbq.v1.ClusterService/TransferLeader" => Self::Untracked,
            path if path.starts_with("/bbq.v1.") => Self::Bounded,
            _ => Self::Untracked,
        }
    }
}

/// Has the calls that pass it now, or `None` while it is closed.
pub(super) struct Gate(watch::Sender<Option<BegunCalls>>);

/// The calls that have passed the gate in one period, and have no response yet.
#[derive(Default)]
pub(super) struct BegunCalls {
    tracker: TaskTracker,
    /// Ends the wait of the long polls among them.
    finish: CancellationToken,
}

/// Counts a call as begun until it is dropped.
pub(super) struct Pass {
    _token: Option<TaskTrackerToken>,
}

impl Gate {
    /// An open gate.
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Some(BegunCalls::default())))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Lets a call pass, unless the gate is closed.
    pub(super) fn enter(&self, request: &mut Request<Body>) -> Option<Pass> {
        let state = self.0.borrow();
        let calls = state.as_ref()?;
        match CallKind::of(request) {
            CallKind::Watch | CallKind::Untracked => return Some(Pass { _token: None }),
            CallKind::LongPoll => FinishSignal::add_source(request.extensions_mut(), calls.finish.clone()),
            CallKind::Subscribe | CallKind::Bounded => {}
        }
        Some(Pass { _token: Some(calls.tracker.token()) })
    }

    /// Lets calls pass, in a new period. Returns the calls of the last one.
    pub(super) fn open(&self) -> BegunCalls {
        self.0.send_replace(Some(BegunCalls::default())).unwrap_or_default()
    }

    /// Holds new calls. Returns those that have passed since [`Self::open`].
    pub(super) fn close(&self) -> BegunCalls {
        self.0.send_replace(None).unwrap_or_default()
    }

    /// Waits until the gate is open, and returns a body with the same content.
    ///
    /// Meanwhile it reads the body as far as `memory` can grow. Unread requests would fill the flow-control window of
    /// their connection, and so block the begun uploads that the handover waits for.
    pub(super) async fn hold(&self, mut body: Body, mut memory: Option<Permit<Owner>>) -> Body {
        let mut state = self.0.subscribe();
        let mut buffered = BytesMut::new();
        // The frame or error at which the reading has stopped.
        let mut unbuffered = None;
        let mut is_reading = memory.is_some();
        loop {
            let frame = tokio::select! {
                biased;
                _ = state.wait_for(Option::is_some) => break,
                frame = body.frame(), if is_reading => frame,
            };
            if let Some(Ok(frame)) = &frame
                && let Some(data) = frame.data_ref()
                && let Some(memory) = &mut memory
                && memory.grow(data.len() as u64).is_ok()
            {
                buffered.extend_from_slice(data);
                continue;
            }
            if frame.is_none() {
                body = Body::empty();
            }
            unbuffered = frame;
            is_reading = false;
        }
        let first = stream::once(async move {
            drop(memory);
            Ok(Frame::data(buffered.freeze()))
        });
        Body::new(StreamBody::new(first.chain(stream::iter(unbuffered)).chain(BodyStream::new(body))))
    }
}

impl BegunCalls {
    /// Ends the wait of long polls, and waits until every call has its response.
    pub(super) async fn finish(self) {
        self.finish.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use bbq_limits::FairSemaphore;
    use bbq_types::FairShare;
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use tonic::Status;

    use super::*;

    fn call(method: &str) -> Request<Body> {
        Request::post(format!("/bbq.v1.{method}")).body(Body::empty()).unwrap()
    }

    #[test]
    fn closing_waits_only_for_the_calls_of_the_last_period() {
        let gate = Gate::new();
        let _stalled = gate.enter(&mut call("QueueService/Publish")).unwrap();
        assert!(gate.open().finish().now_or_never().is_none());

        let _transfer = gate.enter(&mut call("ClusterService/TransferLeader")).unwrap();
        let publish = gate.enter(&mut call("QueueService/Publish")).unwrap();
        let mut finished = pin!(gate.close().finish());
        assert!(gate.enter(&mut call("QueueService/Ack")).is_none());
        assert!(finished.as_mut().now_or_never().is_none());
        drop(publish);
        assert!(finished.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_held_request_is_read_within_its_memory_and_stays_as_it_was() {
        for (limit, read) in [(100, 8), (8, 4)] {
            let gate = Gate::new();
            gate.close();
            let pool = FairSemaphore::new(FairShare::new(limit));
            let data = ["ab", "cd", "efgh"].map(|text| Ok(Frame::data(Bytes::from(text))));
            let body = Body::new(StreamBody::new(
                stream::iter(data).chain(stream::iter([Err(Status::aborted(""))])),
            ));
            let mut held = pin!(gate.hold(body, Some(pool.empty_permit(Owner::UnixSocket))));
            assert!(held.as_mut().now_or_never().is_none());
            assert_eq!(pool.usage(&Owner::UnixSocket).held, read);

            gate.open();
            let mut body = held.await;
            let mut content = Vec::new();
            while let Ok(frame) = body.frame().await.expect("a truncated request must not look complete") {
                content.extend(frame.into_data().unwrap());
            }
            assert_eq!(content, b"abcdefgh");
            assert_eq!(pool.usage(&Owner::UnixSocket).held, 0);
        }
    }
}
