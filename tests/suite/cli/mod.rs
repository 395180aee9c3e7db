//! The command line, against a real server.

mod apply;
mod bench;
mod check;
mod client_ids;
mod commands;
mod deletions;
mod exec;
mod exec_processes;
mod ids;
mod incidents;
mod jobs;
mod output;
mod printing;
mod publishing;
mod selection;
mod terminal;
mod user_errors;
