//! What the server and the command line need from the operating system.

pub mod files;
pub mod platform;
pub mod toml_file;
