//! The documentation: its commands run, its links resolve, and its checklists have been followed.

mod commands;
mod links;
