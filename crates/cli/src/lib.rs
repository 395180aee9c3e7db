//! The client commands of the `bbq` command line, with one file per family of commands.
//!
//! They are ordinary clients built on `bbq-client`. Results go to standard output, as one JSON object per line
//! with `--json`. Hints, warnings and errors go to standard error. The commands that work on a data directory
//! are in the server's crate.

mod apply;
pub mod argument;
mod backlog;
mod backup;
pub mod bench;
mod cluster;
mod connection;
mod declaration;
mod deletion;
mod exec;
mod exec_variables;
mod failures;
mod field;
mod global_args;
mod holds;
mod input;
mod inspect;
mod job;
mod layout;
mod message;
mod numbers;
mod outcomes;
pub mod output;
mod pages;
mod poller;
mod printer;
mod process_group;
mod publish;
mod queue;
pub mod record;
mod redrive;
mod schedule;
mod selector;
mod server_info;
mod settings;
mod settle;
mod subscribe;
mod token;
mod topic;
mod watch;
mod web;

use anyhow::Result;
pub use apply::DryRunFoundChanges;
pub use backup::backup_json;
use clap::Subcommand;
pub use cluster::ClusterCall;
use futures_util::future::LocalBoxFuture;
pub use global_args::GlobalArgs;
pub use token::TokenCall;

/// The commands that only call a server.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Create, show, list, change, pause, throttle, delete and purge queues
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Create, list, delete, bind and unbind topics
    #[command(subcommand)]
    Topic(topic::TopicCommand),
    /// Publish a message at the times of a cron expression, or at an interval
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// Publish messages to a queue or a topic
    Publish(publish::Publish),
    /// Consume messages continuously, and ack them
    ///
    /// A printed message is acked once a reader has taken it out of the pipe, a file has it on disk, or the
    /// terminal has it. A pipe holds one message at a time, so `| head -1` consumes one, and the others return to
    /// the queue without using an attempt. A program that starts bbq must therefore read its output before it
    /// waits for its exit. To ack only after a message is processed, use --exec.
    Subscribe(subscribe::Subscribe),
    /// Fetch messages once, and leave them leased
    Receive(settle::Receive),
    /// Ack messages by receipt
    Ack(settle::Ack),
    /// Nack messages by receipt, so that they are redelivered
    Nack(settle::Nack),
    /// Extend leases by receipt
    Extend(settle::Extend),
    /// Show messages without consuming them
    Peek(inspect::Peek),
    /// Show which consumer has which message, and until when
    Leases(inspect::Leases),
    /// Show the connected consumers, idle ones too, and what they hold
    Workers(inspect::Workers),
    /// Show the kinds and keys with the most waiting messages, and those that are paused or throttled
    Backlog(backlog::Backlog),
    /// Show a queue's failed messages grouped by error, and retry or delete them
    Failures(failures::Failures),
    /// Show how a queue's messages with an id have ended, newest first
    Outcomes(outcomes::Outcomes),
    /// Explain why a message or a whole queue is not being delivered, or where a topic routes a message
    Explain(message::Explain),
    /// Show, await or cancel a message by its id; delete or promote messages
    #[command(subcommand)]
    Message(message::MessageCommand),
    /// Move dead-lettered messages back to their source queues
    Redrive(redrive::Redrive),
    /// Show the server's version and limits, and your token's permissions
    Info(server_info::ServerInfoArgs),
    /// Open the server's web page, logged in with your token
    Web(web::WebArgs),
    /// Create and update queues, topics, bindings and schedules from a file
    Apply(apply::Apply),
    /// Back up a running server into a file
    Backup(backup::BackupArgs),
    /// Measure a server's throughput and latency
    Bench(bench::Bench),
}

impl ClientCommand {
    /// Runs the command. The runtime must be multi-threaded, because printing can block a thread.
    ///
    /// This is not an `async fn`, because rustc would then compile every command in the calling crate.
    pub fn run(self, global: &GlobalArgs) -> LocalBoxFuture<'_, Result<()>> {
        match self {
            Self::Queue(command) => Box::pin(command.run(global)),
            Self::Topic(command) => Box::pin(command.run(global)),
            Self::Schedule(command) => Box::pin(command.run(global)),
            Self::Publish(command) => Box::pin(command.run(global)),
            Self::Subscribe(command) => Box::pin(command.run(global)),
            Self::Receive(command) => Box::pin(command.run(global)),
            Self::Ack(command) => Box::pin(command.run(global)),
            Self::Nack(command) => Box::pin(command.run(global)),
            Self::Extend(command) => Box::pin(command.run(global)),
            Self::Peek(command) => Box::pin(command.run(global)),
            Self::Leases(command) => Box::pin(command.run(global)),
            Self::Workers(command) => Box::pin(command.run(global)),
            Self::Backlog(command) => Box::pin(command.run(global)),
            Self::Failures(command) => Box::pin(command.run(global)),
            Self::Outcomes(command) => Box::pin(command.run(global)),
            Self::Explain(command) => Box::pin(command.run(global)),
            Self::Message(command) => Box::pin(command.run(global)),
            Self::Redrive(command) => Box::pin(command.run(global)),
            Self::Info(command) => Box::pin(command.run(global)),
            Self::Web(command) => Box::pin(command.run(global)),
            Self::Apply(command) => Box::pin(command.run(global)),
            Self::Backup(command) => Box::pin(command.run(global)),
            Self::Bench(command) => Box::pin(command.run(global)),
        }
    }
}
