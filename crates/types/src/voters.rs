//! [`Voters`]: how many failures a cluster tolerates, in the words of the server and the command line.

use std::fmt;

/// The members of a cluster, by how much the cluster can count on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voters {
    pub total: usize,
    /// The voters that are reachable, have a working disk, and are not catching up.
    pub healthy: usize,
    /// The members that do not vote.
    pub learners: usize,
}

impl Voters {
    /// How many more voters may fail while a majority stays healthy.
    #[must_use]
    pub fn tolerated_failures(self) -> usize {
        self.healthy.saturating_sub(self.total / 2 + 1)
    }
}

impl fmt::Display for Voters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { total, healthy, learners } = *self;
        match (self.tolerated_failures(), total) {
            (0, 1) if learners == 1 => {
                f.write_str("1 voter and 1 learner: add a third node so that the cluster survives a failure")
            }
            (0, 1) => f.write_str("1 voter: add two more nodes so that the cluster survives a failure"),
            (0, _) => {
                write!(
                    f,
                    "{healthy} of {total} voters are healthy: the cluster cannot survive another failure"
                )
            }
            (1, _) => f.write_str("the cluster survives the failure of 1 node"),
            (tolerated, _) => write!(f, "the cluster survives the failure of {tolerated} nodes"),
        }
    }
}
