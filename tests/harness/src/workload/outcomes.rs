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

/// The result of [`read_outcomes`].
#[must_use]
pub struct Outcomes {
    checked: u64,
    wrong: Vec<String>,
}

impl Outcomes {
    /// Panics unless every message was reported as SUCCEEDED. Returns how many were looked up.
    pub fn assert_holds(&self) -> u64 {
        let Self { checked, wrong } = self;
        assert!(wrong.is_empty(), "{} wrong outcomes of {checked}; the first: {}", wrong.len(), wrong[0]);
        *checked
    }
}

/// Looks up each message with an id whose ack was confirmed.
pub async fn read_outcomes(actor: &Actor<Remote>) -> Outcomes {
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
    Outcomes { checked, wrong }
}
