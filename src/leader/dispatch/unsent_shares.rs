//! The unsent bytes of each caller. A caller may use no more than it leaves free for others.

use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use super::{Unsent, UnsentOfOwner};
use crate::limits::CallerName;

/// Callers below which nobody looks for those that are gone.
const CALLERS_MIN: usize = 64;

/// Unsent bytes by caller.
#[derive(Debug)]
pub(crate) struct UnsentShares {
    limit: u64,
    all: Arc<AtomicU64>,
    /// Those that have consumers, and some that had.
    callers: HashMap<CallerName, Weak<UnsentOfOwner>>,
    /// As many as were there when it was last looked for those that are gone, twice.
    most: usize,
}

impl UnsentShares {
    /// All callers together may have so many bytes.
    pub(crate) fn new(limit: u64) -> Self {
        Self { limit, all: Arc::default(), callers: HashMap::new(), most: CALLERS_MIN }
    }

    /// That of a new consumer.
    pub(crate) fn join(&mut self, caller: &CallerName) -> Arc<Unsent> {
        let known = self.callers.get(caller).and_then(Weak::upgrade);
        let owner = known.unwrap_or_else(|| {
            if self.callers.len() >= self.most {
                self.callers.retain(|_, owner| owner.strong_count() > 0);
                self.most = CALLERS_MIN.max(2 * self.callers.len());
            }
            let owner = Arc::new(UnsentOfOwner::new(Arc::clone(&self.all), self.limit));
            self.callers.insert(Arc::clone(caller), Arc::downgrade(&owner));
            owner
        });
        Arc::new(Unsent::new(owner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_that_are_gone_are_forgotten() {
        let mut shares = UnsentShares::new(1);
        let _stays = shares.join(&"stays".into());
        for name in 0..10_000 {
            drop(shares.join(&name.to_string().into()));
        }
        assert!(shares.callers.len() <= CALLERS_MIN && shares.callers.contains_key("stays"));
    }
}
