//! How old the first messages of queues are that lie on disk, for metrics.

use super::handle::Handle;
use crate::leader::calls::error::BrokerError;

/// Messages read each time the queues are shown. If there are more to read, the others keep an older answer until it is their turn.
const READS_MAX: usize = 200;

/// Reads when they were published, until the broker ends.
pub async fn read_ages(broker: Handle) {
    let mut metrics = broker.queue_metrics();
    let mut round = 1;
    while metrics.changed().await {
        for (id, name, head) in metrics.unread(READS_MAX) {
            match broker.oldest(name).await {
                Ok(oldest) => {
                    metrics.note((id, head), oldest, round);
                }
                Err(BrokerError::NoQueue(_)) => {}
                Err(error) => {
                    tracing::debug!(%error, "the age of a message can't be read");
                    break;
                }
            }
        }
        round += 1;
    }
}
