//! Compares the outcomes that a server reports for message ids with the acks in the history.

use std::collections::HashMap;

use bbq_client::proto::JobState;

use super::actor::Actor;
use super::messages::message_id;
use super::queues::{DELAYED, ORDERS, PRIORITIZED, TARGETS};
use super::remote::Remote;
use crate::history::{Event, Outcome, Queue, Verdict};

/// Queues in which each id is stored once, and only an ack ends a message.
const CHECKED: [Queue; 7] = [ORDERS, TARGETS[0], TARGETS[1], "fifo", "keyed", DELAYED, PRIORITIZED];

/// Describes each message with an id whose ack was confirmed, but whose state is not SUCCEEDED.
///
/// Also returns how many messages it has looked up.
pub async fn find_wrong_outcomes(actor: &Actor<Remote>) -> (Vec<String>, u64) {
    let mut ids = HashMap::new();
    let mut wrong = Vec::new();
    let mut checked = 0;
    for event in actor.workload.history.events() {
        match event {
            Event::Delivered(delivered) if CHECKED.contains(&delivered.lease.queue) => {
                ids.extend(delivered.id.and_then(message_id).map(|id| (delivered.lease, id)));
            }
            Event::Settled { lease, verdict: Verdict::Ack, outcome: Outcome::Ok, .. } => {
                let Some(id) = ids.remove(&lease) else { continue };
                checked += 1;
                let state = actor.link.job_state(lease.queue, &id).await;
                if !matches!(state, Ok(JobState::Succeeded)) {
                    wrong.push(format!("id {id} was acked with {lease:?}, but is {state:?}"));
                }
            }
            _ => {}
        }
    }
    (wrong, checked)
}
