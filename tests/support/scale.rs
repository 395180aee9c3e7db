//! The size of tests that repeat one check: small in `make test`, and full in `make test-full`.
//!
//! `tests/slow.txt` lists the tests that `make test` leaves out altogether.

/// Whether slow tests run at full scale, as in `make acceptance`.
pub fn is_acceptance() -> bool {
    std::env::var_os("BBQ_ACCEPTANCE").is_some()
}

/// Returns `full` if [`is_acceptance`], and otherwise `small`.
pub fn scaled<T>(small: T, full: T) -> T {
    if is_acceptance() { full } else { small }
}
