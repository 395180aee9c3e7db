//! Pacing: so many messages a second, evenly, however long each takes to hand over.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// When each message of one producer is due.
pub(super) struct Pace {
    started: Instant,
    interval: Option<Duration>,
    sent: u32,
}

impl Pace {
    /// `rate` messages a second in all, shared by `producers`; as fast as it goes if none.
    /// Producers take turns by their `place`. Otherwise all would send at the same moment.
    pub(super) fn new(rate: Option<f64>, place: u32, producers: u32) -> Self {
        let gap = rate.map(|rate| Duration::from_secs_f64(1.0 / rate));
        let started = Instant::now() + gap.unwrap_or_default() * place;
        Self { started, interval: gap.map(|gap| gap * producers), sent: 0 }
    }

    /// Waits until the next one is due. A producer that fell behind catches up.
    pub(super) async fn next(&mut self) {
        if let Some(interval) = self.interval {
            sleep_until(self.started + interval * self.sent).await;
            self.sent += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn producers_take_turns() {
        let began = Instant::now();
        let mut paces = [0, 1, 2].map(|place| Pace::new(Some(100.0), place, 3));
        for turn in 0..6 {
            paces[turn % 3].next().await;
            assert_eq!(began.elapsed().as_millis(), 10 * turn as u128);
        }
    }
}
