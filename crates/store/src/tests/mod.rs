//! Tests of the whole store on real directories, checked against the model in `model`.

mod backup;
mod blobs;
mod compaction;
mod corruption;
mod crash;
mod faults;
mod ids;
mod lifecycle;
mod model;
mod page_model;
mod pages;
mod removal;
mod repair;
mod replicated;
mod scrub;
mod versions;

/// Returns `full` in `make test-full`, and otherwise `small`.
///
/// `bbq_harness::scaled` is the same, but depending on it would make these tests wait for the client's build.
fn scaled<T>(small: T, full: T) -> T {
    if std::env::var_os("BBQ_ACCEPTANCE").is_some() { full } else { small }
}
