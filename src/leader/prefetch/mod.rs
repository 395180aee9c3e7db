//! Messages that only the disk has are read before they are needed. No decision waits for a read.

pub(crate) mod read_ahead;
pub(crate) mod sizes;
pub(crate) mod walk;
