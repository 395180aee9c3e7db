//! One row of the page: a system in a case, and all its runs.

use crate::case::Case;
use crate::figures::{Figures, Spread};
use crate::system::{Nodes, System};

/// Below this fraction of the target rate, latency reflects only the length of the run.
const RATE_MIN: f64 = 0.9;

/// The runs of a system in a case.
#[derive(Debug)]
pub struct Outcome {
    pub system: System,
    pub nodes: Nodes,
    pub case: Case,
    /// One for each round that succeeded.
    pub runs: Vec<Figures>,
    /// One for each round that failed.
    pub errors: Vec<String>,
}

impl Outcome {
    /// Median and range of one figure; none without a run.
    pub fn spread(&self, figure: fn(&Figures) -> f64) -> Option<Spread> {
        Spread::of(self.runs.iter().map(figure).collect())
    }

    /// Messages a second.
    pub fn speed(&self) -> Option<Spread> {
        self.spread(|run| run.timing.per_s)
    }

    /// Whether the median run came close to `rate`.
    pub fn keeps_up(&self, rate: u32) -> bool {
        self.speed().is_some_and(|speed| speed.median >= f64::from(rate) * RATE_MIN)
    }
}

/// The row of `system` in a case.
pub fn find(outcomes: &[Outcome], system: System, nodes: Nodes, case: Case) -> Option<&Outcome> {
    outcomes.iter().find(|outcome| (outcome.system, outcome.nodes, outcome.case) == (system, nodes, case))
}
