//! The documentation: its commands run, and its links resolve.

mod commands;
mod links;
