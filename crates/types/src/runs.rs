//! Rows of numbers that take little where neighbours differ by the same steps, as those of one publication often do.

/// A row, and how many follow it, each a step further than the one before.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Run<const N: usize> {
    first: [u64; N],
    step: [u64; N],
    count: u64,
}

/// Rows of `N` numbers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Runs<const N: usize>(Box<[Run<N>]>);

impl<const N: usize> Run<N> {
    fn row(&self, place: u64) -> [u64; N] {
        std::array::from_fn(|at| self.first[at].wrapping_add(self.step[at].wrapping_mul(place)))
    }

    /// Takes the next row if it is a step further. Any second one is.
    fn takes(&mut self, row: [u64; N]) -> bool {
        if self.count == 1 {
            self.step = std::array::from_fn(|at| row[at].wrapping_sub(self.first[at]));
        }
        let next = self.row(self.count) == row;
        self.count += u64::from(next);
        next
    }
}

impl<const N: usize> Runs<N> {
    /// The rows.
    pub fn iter(&self) -> impl Iterator<Item = [u64; N]> {
        self.0.iter().flat_map(|run| (0..run.count).map(|place| run.row(place)))
    }

    /// How many bytes of memory they take.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        std::mem::size_of_val(&*self.0) as u64
    }
}

impl<const N: usize> FromIterator<[u64; N]> for Runs<N> {
    fn from_iter<I: IntoIterator<Item = [u64; N]>>(rows: I) -> Self {
        let mut runs: Vec<Run<N>> = Vec::new();
        for row in rows {
            if !runs.last_mut().is_some_and(|run| run.takes(row)) {
                if runs.is_empty() {
                    // Mostly it stays at one.
                    runs.reserve_exact(1);
                }
                runs.push(Run { first: row, step: [0; N], count: 1 });
            }
        }
        Self(runs.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_come_back_as_they_were() {
        for rows in [
            vec![],
            vec![[1, 2]],
            vec![[1, 2], [0, u64::MAX]],
            vec![[5, 1], [4, 1], [3, 1], [3, 1], [3, 1], [9, 9]],
        ] {
            let runs: Runs<2> = rows.iter().copied().collect();
            assert_eq!(runs.iter().collect::<Vec<_>>(), rows);
        }
    }

    #[test]
    fn a_thousand_rows_in_equal_steps_take_no_more_than_one() {
        let many: Runs<3> = (0..1000).map(|n| [n, 7, 9000 - n]).collect();
        let one: Runs<3> = [[1, 2, 3]].into_iter().collect();
        assert_eq!(many.bytes(), one.bytes());
    }
}
