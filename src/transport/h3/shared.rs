//! The tasks of a connection share this.

use std::sync::Arc;
use std::time::Duration;

use bbq_http3::FieldLimit;
use tokio::time::Instant;

use super::H3Settings;
use super::unacknowledged::Unacknowledged;
use crate::transport::early_cancels::EarlyCancels;
use crate::transport::observer::{StreamCount, TransportObserver};
use crate::transport::peer::{PeerInfo, Transport};
use crate::transport::places::ConnectionPlace;

/// Finished answers whose acknowledgement a drain waits for.
const UNACKNOWLEDGED_MAX: usize = 256;

/// The tasks of a connection share this.
pub(super) struct ConnectionContext {
    pub(super) connection: quinn::Connection,
    pub(super) peer: PeerInfo,
    pub(super) place: Arc<ConnectionPlace>,
    pub(super) field_limit: FieldLimit,
    pub(super) header_timeout: Duration,
    pub(super) early_cancels: EarlyCancels,
    pub(super) unacknowledged: Unacknowledged,
    pub(super) observer: Arc<dyn TransportObserver>,
}

impl ConnectionContext {
    pub(super) fn new(
        connection: quinn::Connection,
        peer: PeerInfo,
        place: ConnectionPlace,
        settings: &H3Settings,
        observer: Arc<dyn TransportObserver>,
    ) -> Self {
        Self {
            connection,
            peer,
            place: Arc::new(place),
            field_limit: FieldLimit::default(),
            header_timeout: Duration::from_millis(settings.header_timeout_ms),
            early_cancels: EarlyCancels::new(
                settings.early_cancels_burst,
                settings.early_cancels_per_second,
                Instant::now(),
            ),
            unacknowledged: Unacknowledged::new(UNACKNOWLEDGED_MAX),
            observer,
        }
    }

    pub(super) fn count_stream(&self) -> StreamCount {
        StreamCount::open(&self.observer, Transport::H3)
    }
}
