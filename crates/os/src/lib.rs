//! File handling and platform differences, shared by the server and the command line.

pub mod files;
pub mod platform;
pub mod sink;
pub mod toml_file;
