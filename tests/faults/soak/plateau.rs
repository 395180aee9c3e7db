//! Decides whether a series measured under churn has levelled off.
//!
//! The load comes in waves, so only peaks are compared. The first third of a run is warm-up; the rest is
//! split into waves. Growth is based on the median slope between all pairs of peaks (the Theil-Sen
//! estimator), so neither one outlier nor the phase at which the run ends decides the result.

/// The growth that still counts as a plateau: the larger of the two bounds.
#[derive(Clone, Copy, Debug)]
pub struct Tolerance {
    /// As a fraction of the median peak.
    pub relative: f64,
    /// In the unit of the series.
    pub absolute: f64,
}

/// The summary of a series.
#[derive(Clone, Copy, Debug)]
pub struct Trend {
    /// The median of the peaks.
    pub level: f64,
    /// The estimated rise of the peaks from the first wave to the last.
    pub growth: f64,
    /// The highest value of the whole series.
    pub highest: f64,
}

/// Computes the trend of `(time, value)` samples for waves of length `wave`. Panics if fewer than two whole
/// waves follow the warm-up.
pub fn trend(samples: &[(f64, f64)], wave: f64) -> Trend {
    let end = samples.last().expect("samples").0;
    let peaks = peaks(samples, end / 3.0, end, wave);
    assert!(peaks.len() >= 2, "a trend needs two waves, found {}", peaks.len());
    let mut slopes = Vec::new();
    for (at, (t, v)) in peaks.iter().enumerate() {
        slopes.extend(peaks[at + 1..].iter().map(|(later, value)| (value - v) / (later - t)));
    }
    let span = peaks[peaks.len() - 1].0 - peaks[0].0;
    Trend {
        level: median(peaks.iter().map(|peak| peak.1).collect()),
        growth: median(slopes) * span,
        highest: samples.iter().map(|sample| sample.1).fold(0.0, f64::max),
    }
}

impl Trend {
    pub fn is_plateau(&self, tolerance: Tolerance) -> bool {
        self.growth <= (self.level * tolerance.relative).max(tolerance.absolute)
    }
}

/// The midpoint in time and the maximum of each whole wave. Waves are aligned to `end`.
fn peaks(samples: &[(f64, f64)], from: f64, end: f64, wave: f64) -> Vec<(f64, f64)> {
    let mut peaks = Vec::new();
    let mut until = end;
    while until - wave >= from {
        let within = samples.iter().filter(|(t, _)| (until - wave..=until).contains(t));
        let highest = within.map(|sample| sample.1).fold(0.0, f64::max);
        peaks.push((until - wave / 2.0, highest));
        until -= wave;
    }
    peaks.reverse();
    peaks
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
