//! The command line, against a real server.

mod apply;
mod bench;
mod check;
mod client_ids;
mod commands;
mod deletions;
mod exec;
mod ids;
mod jobs;
mod output;
mod publishing;
mod terminal;
mod user_errors;
