//! The number that a producer gives to a publish, so that it may repeat it.

use std::sync::Arc;

use bbq_types::{ProducerName, ProducerRequest, UNCONFIRMED_REQUESTS_MAX};
use xxhash_rust::xxh3::xxh3_128;

use super::access::Caller;
use super::proto::PublishRequest;
use super::status::Invalid;

/// The longest id of a producer.
const PRODUCER_ID_MAX: usize = 64;

/// The producer and call number of a publish. `None` if it has no producer. The request is hashed later, once its messages are read.
pub(super) fn call(caller: &Caller, request: &PublishRequest) -> Result<Option<ProducerRequest>, Invalid> {
    let &PublishRequest { request_sequence: number, first_unconfirmed_sequence: first_open, .. } = request;
    let id = request.producer_id.as_str();
    if id.is_empty() {
        return match (number, first_open) {
            (0, 0) => Ok(None),
            (0, _) => {
                Err(Invalid::new("first_unconfirmed_sequence", "it needs a producer_id and a call beside it"))
            }
            (_, _) => Err(Invalid::new("request_sequence", "it needs a producer_id beside it, a random one")),
        };
    }
    if id.len() > PRODUCER_ID_MAX {
        let problem = format!("it is {} bytes, the limit is {PRODUCER_ID_MAX}", id.len());
        return Err(Invalid::new("producer_id", problem));
    }
    if number == 0 {
        return Err(Invalid::new("request_sequence", "a producer numbers its calls from 1"));
    }
    if first_open > number {
        let problem = format!("it is {first_open}, and call {number} itself is still open");
        return Err(Invalid::new("first_unconfirmed_sequence", problem));
    }
    if number - first_open.max(1) >= UNCONFIRMED_REQUESTS_MAX {
        let problem = format!(
            "it is {number}, and the first open call is {}: at most {UNCONFIRMED_REQUESTS_MAX} may be open; wait for answers, and say so in \
             first_unconfirmed_sequence",
            first_open.max(1)
        );
        return Err(Invalid::new("request_sequence", problem));
    }
    let owner = Arc::from(caller.authority.name());
    let producer = ProducerName { owner, id: xxh3_128(id.as_bytes()).into() };
    Ok(Some(ProducerRequest {
        producer,
        request_sequence: number,
        first_unconfirmed_sequence: first_open,
        request_hash: 0,
    }))
}

/// Refuses the number of a call where it would count for nothing.
pub(super) fn none(request: &PublishRequest) -> Result<(), Invalid> {
    let PublishRequest { producer_id, request_sequence, first_unconfirmed_sequence, .. } = request;
    if producer_id.is_empty() && (*request_sequence, *first_unconfirmed_sequence) == (0, 0) {
        return Ok(());
    }
    Err(Invalid::new(
        "producer_id",
        "a transaction has no producer: leave it, call and first_unconfirmed_sequence unset, and set transaction_id",
    ))
}
