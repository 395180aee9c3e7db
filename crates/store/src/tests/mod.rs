//! Tests of the whole store on real directories, checked against the model in `model`.

mod backup;
mod blobs;
mod compaction;
mod corruption;
mod crash;
mod faults;
mod lifecycle;
mod model;
mod page_model;
mod pages;
mod removal;
mod replicated;
#[path = "../../../../tests/support/scale.rs"]
mod scale;
mod scrub;
