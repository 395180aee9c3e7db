//! The command line, against a real server.

mod apply;
mod check;
mod commands;
mod exec;
mod jobs;
mod output;
mod user_errors;
