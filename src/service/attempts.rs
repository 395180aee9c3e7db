//! Refuses an attempt of a call that arrives after a later attempt of the same call.
//!
//! An attempt can wait for seconds in a suspended node or behind a partition, while its client repeats the
//! call elsewhere and goes on. Idempotency does not make it harmless: a late DeleteQueue would delete the queue
//! that the client has created since.
//!
//! A browser resends a request by itself if a reused connection breaks before the answer. The web page therefore marks
//! each change as the only attempt of its call, and a second arrival is refused.
//!
//! The table is in the leader's memory only, and has an entry only for calls that were repeated or are marked so.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, PoisonError};

use bbq_api::status::{self, InvalidField};
use tonic::Status;
use tonic::metadata::MetadataMap;

/// The header `ID.NUMBER`: a random id of the call, and the number of the attempt, from 1.
const ATTEMPT_HEADER: &str = "bbq-attempt";
/// The header's `NUMBER` for a call that must not run twice.
const ONLY_ATTEMPT: &str = "only";
/// How many repeated calls are remembered. Beyond it, the caller with the most loses its oldest.
const REPEATED_CALLS_MAX: usize = 10_000;

/// The latest attempt of each recently repeated call. Clones share the table.
#[derive(Clone, Default)]
pub struct Attempts(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    /// By the hash of the caller's name and the call's id.
    latest: HashMap<u64, u64>,
    /// The keys of `latest`, oldest first, by the hash of the caller's name. No list is empty.
    by_caller: HashMap<u64, VecDeque<u64>>,
    hasher: RandomState,
}

impl Attempts {
    /// Records the attempt in `headers`, if they name one. Call it once the whole request has arrived, because
    /// a request can also be held up between its headers and its body.
    ///
    /// # Errors
    /// `ATTEMPT_SUPERSEDED` if `caller` has sent a later attempt or the same only attempt, and `INVALID_FIELD` for a malformed header.
    pub(super) fn admit(&self, caller: &str, headers: &MetadataMap) -> Result<(), Status> {
        let Some(header) = headers.get(ATTEMPT_HEADER) else { return Ok(()) };
        let (id, number) = header.to_str().ok().and_then(parse).ok_or_else(|| {
            InvalidField::new(
                ATTEMPT_HEADER,
                "must be a random ID, a dot, and the attempt's number from 1 or `only`",
            )
        })?;
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = table.hasher.hash_one((caller, id));
        let latest = table.latest.get(&key).copied().unwrap_or(1);
        if number == u64::MAX && latest == u64::MAX {
            return Err(status::only_attempt_repeated());
        }
        if number < latest {
            return Err(status::attempt_superseded(number, latest));
        }
        if number > latest {
            table.record(caller, key, number);
        }
        Ok(())
    }
}

impl Table {
    fn record(&mut self, caller: &str, key: u64, number: u64) {
        if self.latest.insert(key, number).is_none() {
            self.by_caller.entry(self.hasher.hash_one(caller)).or_default().push_back(key);
        }
        if self.latest.len() > REPEATED_CALLS_MAX
            && let Some((&largest, keys)) = self.by_caller.iter_mut().max_by_key(|(_, keys)| keys.len())
            && let Some(oldest) = keys.pop_front()
        {
            self.latest.remove(&oldest);
            keys.shrink_to(2 * keys.len());
            if keys.is_empty() {
                self.by_caller.remove(&largest);
            }
        }
    }
}

/// The only attempt of a call is also its last, so it has the highest number.
fn parse(header: &str) -> Option<(&str, u64)> {
    let (id, number) = header.rsplit_once('.')?;
    Some((id, if number == ONLY_ATTEMPT { u64::MAX } else { number.parse().ok()? }))
        .filter(|&(id, number)| !id.is_empty() && number > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_admitted(attempts: &Attempts, caller: &str, header: &str) -> bool {
        let mut headers = MetadataMap::new();
        headers.insert(ATTEMPT_HEADER, header.parse().unwrap());
        attempts.admit(caller, &headers).is_ok()
    }

    #[test]
    fn an_only_attempt_is_admitted_once() {
        let attempts = Attempts::default();
        assert!(is_admitted(&attempts, "ann", "a.only"));
        assert!(!is_admitted(&attempts, "ann", "a.only"));
        assert!(is_admitted(&attempts, "ann", "b.only"));
        assert!(is_admitted(&attempts, "bob", "a.only"));
    }

    #[test]
    fn only_an_earlier_attempt_of_the_same_call_and_caller_is_refused() {
        let attempts = Attempts::default();
        // A proxy may send one attempt twice.
        for header in ["a.1", "a.1", "a.3", "a.3", "b.1"] {
            assert!(is_admitted(&attempts, "shop", header), "{header}");
        }
        assert!(!is_admitted(&attempts, "shop", "a.1"));
        assert!(!is_admitted(&attempts, "shop", "a.2"));
        assert!(is_admitted(&attempts, "mail", "a.1"));
    }

    #[test]
    fn one_caller_cannot_evict_the_calls_of_another() {
        let attempts = Attempts::default();
        assert!(is_admitted(&attempts, "shop", "a.2"));
        assert!((0..2 * REPEATED_CALLS_MAX).all(|id| is_admitted(&attempts, "mail", &format!("{id}.2"))));
        assert!(!is_admitted(&attempts, "shop", "a.1"));
    }

    #[test]
    fn only_repeated_calls_use_up_the_table() {
        let attempts = Attempts::default();
        let call = |id: usize, number: u64| is_admitted(&attempts, "shop", &format!("{id}.{number}"));
        assert!(call(0, 2));
        assert!((1..=2 * REPEATED_CALLS_MAX).all(|id| call(id, 1)));
        assert!((1..REPEATED_CALLS_MAX).all(|id| call(id, 2) && call(id, 3)));
        assert!(!call(0, 1));
        assert!(call(REPEATED_CALLS_MAX, 2));
        assert!(call(0, 1), "the oldest call is forgotten");
        assert!(!call(1, 1));
    }
}
