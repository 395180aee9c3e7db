//! File handling and platform differences, shared by the server and the command line.

pub mod files;
pub mod platform;
pub mod sink;
// The client is published on its own, so it holds the source.
#[path = "../../../clients/rust/src/text_file.rs"]
pub mod text_file;
pub mod toml_file;
