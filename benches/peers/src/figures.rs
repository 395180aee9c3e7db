//! The figures of one run, and the median and range of several.

use std::fmt;
use std::time::Duration;

use crate::run::Times;

/// The figures that the clients measure.
#[derive(Clone, Debug, Default)]
pub struct Timing {
    /// Messages per second, from the first publish to the last ack.
    pub per_s: f64,
    /// Latency from sending a message to its delivery.
    pub p50_us: f64,
    pub p99_us: f64,
    /// Latency from the start of a publish to its confirmation.
    pub confirm_p50_us: f64,
    pub confirm_p99_us: f64,
    /// The longest wait for the confirmation of a publish.
    pub longest_publish: Duration,
    /// The number of messages that arrived in each whole second.
    pub each_second: Vec<f64>,
}

/// The figures of one run.
#[derive(Clone, Debug, Default)]
pub struct Figures {
    pub timing: Timing,
    /// How long it took to publish the backlog, before the measurement.
    pub fill_time: Duration,
    /// The peak resident memory since the servers started, summed over their processes.
    pub server_peak_mib: f64,
    /// CPU time per message, summed over all nodes.
    pub server_cpu_us: f64,
    /// The fraction of the machine's CPU that other programs used.
    pub others: f64,
}

/// One figure over several runs.
#[derive(Clone, Copy, Debug)]
pub struct Spread {
    pub median: f64,
    pub low: f64,
    pub high: f64,
}

impl Timing {
    /// `latencies` has an entry for each message that arrived, and `confirms` for each publish.
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    pub fn new(took: Duration, latencies: &Times, confirms: &Times, each_second: Vec<f64>) -> Self {
        Self {
            per_s: latencies.len() as f64 / took.as_secs_f64(),
            p50_us: latencies.value_at_quantile(0.5) as f64,
            p99_us: latencies.value_at_quantile(0.99) as f64,
            confirm_p50_us: confirms.value_at_quantile(0.5) as f64,
            confirm_p99_us: confirms.value_at_quantile(0.99) as f64,
            longest_publish: Duration::from_micros(confirms.max()),
            each_second,
        }
    }

    /// The messages per second in the slowest `seconds` in a row; 0 for a shorter run.
    pub fn slowest(&self, seconds: u8) -> f64 {
        let sums = self.each_second.windows(seconds.into()).map(|counts| counts.iter().sum::<f64>());
        sums.reduce(f64::min).unwrap_or_default() / f64::from(seconds)
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Timing { per_s, p50_us, p99_us, confirm_p50_us, confirm_p99_us, .. } = self.timing;
        write!(f, "{per_s:.0} msg/s, p50 {p50_us:.0} us, p99 {p99_us:.0} us, ")?;
        write!(f, "confirm p50 {confirm_p50_us:.0} us, p99 {confirm_p99_us:.0} us, ")?;
        write!(f, "server CPU {:.1} us, others {:.0} %", self.server_cpu_us, self.others * 100.0)
    }
}

impl Spread {
    /// Returns `None` if there are no values.
    pub fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        Some(Self { low: *values.first()?, high: *values.last()?, median: median(values)? })
    }
}

/// The median. For an even count, the mean of the two middle values.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    let upper = *values.get(middle)?;
    let lower = if values.len().is_multiple_of(2) { *values.get(middle - 1)? } else { upper };
    Some(f64::midpoint(lower, upper))
}

#[cfg(test)]
mod tests {
    use super::median;

    /// The median is the middle one, or the mean of the two in the middle.
    #[test]
    fn median_is_in_the_middle() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![9.0, 1.0, 4.0]), Some(4.0));
        assert_eq!(median(vec![9.0, 1.0, 4.0, 5.0]), Some(4.5));
    }
}
