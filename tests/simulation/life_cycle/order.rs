//! The order of deliveries in an unordered queue.
//!
//! - A higher priority is served first.
//! - Within a priority, messages without a fairness key are served in the order in which they became ready. One
//!   that was given back, by a consumer or after a crash, keeps its place at the front. With paging, the order
//!   holds only roughly.
//! - A message that replaces a ready one takes over its place, and the count of those that have overtaken it. So a
//!   job that is replaced for ever still runs.
//! - The messages that an operator has retried, and those of a kind with a hold, take turns with the others.
//! - A heavy fairness key does not delay the other messages of its priority.
//!
//! Messages that became ready in the same millisecond may go in any order, and so may those that one call or timer
//! lets the server deliver. Suspects are exempt, because each waits for a consumer that holds no other. A throttled
//! worker may go past a retry.

use std::collections::BTreeMap;

use bbq_types::Ordering;

use super::Log;
use super::model::{Entry, Model};

/// How many later messages may overtake one that has waited while the queue had pages.
const DISPLACEMENT_MAX: u32 = 16;
/// How many messages of one key may be served in a row while another message could be.
const STREAK_MAX: u32 = 30;

/// The deliveries that a queue has made out of turn so far.
#[derive(Default)]
pub struct Order {
    /// For each message that has waited while the queue had pages, how many later ones have overtaken it.
    displaced: BTreeMap<u64, u32>,
    /// For each priority, the key that was served last, and how often in a row while others waited.
    streaks: BTreeMap<u8, (u64, u32)>,
    had_pages: bool,
}

impl Order {
    /// Checks the deliveries that followed from one call or timer, after `queue` has entered them.
    pub fn check(&mut self, queue: &Model, delivered: &[(u64, Entry)], log: &mut Log) {
        if queue.settings.ordering != Ordering::Unordered {
            return;
        }
        // A lane stands still while there is no memory for the rate of its next message's key.
        let may_stand_still = queue.is_short_of_memory && queue.holds.has_key_rates();
        for (&sequence, entry) in &queue.entries {
            if let Some(displacement) = entry.replaced.last().and_then(|old| self.displaced.remove(old)) {
                self.displaced.insert(sequence, displacement);
            }
        }
        if self.had_pages || queue.has_pages {
            for &sequence in queue.entries.keys() {
                self.displaced.entry(sequence).or_default();
            }
        }
        let now = log.now;
        let waiting: Vec<_> = queue.deliverable(now).filter(|(_, entry)| !entry.is_suspect()).collect();
        for (sequence, entry) in delivered.iter().filter(|(_, entry)| !entry.is_suspect()) {
            for &(other, passed) in waiting.iter().filter(|(_, it)| !queue.may_have_left(entry, it, now)) {
                let what = || format!("{} {sequence} was delivered before {other}", queue.name);
                assert!(
                    passed.priority <= entry.priority || may_stand_still,
                    "{}, which has a higher priority",
                    what()
                );
                let is_in_common_order = |it: &Entry| {
                    it.fairness_key.is_none() && !it.is_redriven && !queue.holds.may_have_set_aside(it)
                };
                if !is_in_common_order(entry)
                    || !is_in_common_order(passed)
                    || passed.priority != entry.priority
                {
                    continue;
                }
                log.count("orders compared");
                if !entry.replaced.is_empty() || !passed.replaced.is_empty() {
                    log.count("inherited places compared");
                }
                if entry.place().0 <= passed.place().1 {
                    continue;
                }
                let Some(displacement) = self.displaced.get_mut(&other) else {
                    panic!("{}, which was ready first: {:?} and {:?}", what(), entry.place(), passed.place())
                };
                *displacement += 1;
                assert!(*displacement <= DISPLACEMENT_MAX, "{}, like {DISPLACEMENT_MAX} others", what());
            }
        }
        self.check_streaks(queue, delivered, &waiting, log);
        self.displaced.retain(|sequence, _| queue.entries.get(sequence).is_some_and(Entry::is_waiting));
        self.had_pages = queue.has_pages;
    }

    fn check_streaks(
        &mut self,
        queue: &Model,
        delivered: &[(u64, Entry)],
        waiting: &[(u64, &Entry)],
        log: &mut Log,
    ) {
        for (_, Entry { priority, fairness_key, .. }) in delivered {
            let is_other = |it: &Entry| it.priority == *priority && it.fairness_key != *fairness_key;
            let passed = waiting.iter().find(|(_, it)| is_other(it));
            let is_alone = !delivered.iter().any(|(_, it)| is_other(it));
            let Some((key, (passed, _))) = fairness_key.zip(passed).filter(|_| is_alone) else {
                self.streaks.remove(priority);
                continue;
            };
            let streak = self.streaks.get(priority).filter(|(last, _)| *last == key).map_or(0, |it| it.1) + 1;
            log.count("keys served beside others");
            assert!(
                streak <= STREAK_MAX,
                "{} served key {key} {streak} times in a row before {passed}",
                queue.name
            );
            self.streaks.insert(*priority, (key, streak));
        }
    }
}
