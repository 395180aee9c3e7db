//! Tests of how the engine remembers callers. The tests of its message handling are in `leader/dispatch/tests`.

mod producers;
mod transactions;
