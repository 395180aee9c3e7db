//! Tests of how the engine remembers callers. The tests of its message handling are in `src/broker/scripts`.

mod producers;
mod transactions;
