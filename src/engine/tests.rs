//! What the engine remembers of callers. `leader/dispatch/tests` has what it does with messages.

mod producers;
mod transactions;
