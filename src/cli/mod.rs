//! The command line: what can be typed, one file a family of commands.
//!
//! Everything but `serve`, `restore` and `check` is a client like any other and goes through `bbq-client`. What a script may read goes to
//! standard output, one JSON object a line with `--json`; everything else goes to standard error.

mod apply;
mod argument;
mod backup;
mod bench;
mod check;
mod cluster;
mod commands;
mod connection;
mod declaration;
mod exec;
mod field;
mod inspect;
mod live;
mod message;
mod output;
mod progress;
mod publish;
mod publish_to_topic;
mod queue;
mod receive;
mod record;
mod redrive;
mod serve;
mod server;
mod settings;
mod settle;
mod settling;
mod subscribe;
mod table;
mod terminal;
mod token;
mod topic;
mod watch;
mod web;

use std::path::PathBuf;

use anyhow::Result;
pub use apply::Differs;
use clap::{Args, Parser, Subcommand};
pub use output::OutputClosed;
pub use terminal::tell;

/// BBQ, a durable message queue over gRPC on HTTP/3.
#[derive(Debug, Parser)]
#[command(name = "bbq", version, after_help = EXAMPLES, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: CliCommand,
}

const EXAMPLES: &str = "\
Examples:
  bbq serve                                   start a server here, with its data in ./bbq-data
  bbq queue create jobs
  bbq publish jobs 'hello'
  bbq subscribe jobs --exec 'wc -c'           run a command for each message; exit code 0 settles it";

/// The options of every client command.
#[derive(Clone, Debug, Args)]
struct Global {
    /// Print one JSON object a line
    #[arg(long, global = true, help_heading = "Client options")]
    json: bool,
    /// Where the server is and how to prove who is asking [default: $BBQ_PROFILE, else ./bbq-data/client.toml]
    #[arg(long, value_name = "FILE", global = true, help_heading = "Client options")]
    profile: Option<PathBuf>,
    /// Speak HTTP/2 instead of HTTP/3
    #[arg(long, global = true, help_heading = "Client options")]
    http2: bool,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Run a server
    Serve(serve::Serve),
    /// Create, show, list, change, pause, delete and purge queues
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    /// Create, list, delete, bind and unbind topics
    #[command(subcommand)]
    Topic(topic::TopicSubcommand),
    /// Publish messages to a queue, or to all queues that a topic chooses
    Publish(publish::Publish),
    /// Receive messages as they come, and ack them
    Subscribe(subscribe::Subscribe),
    /// Take some messages and leave them leased
    Receive(receive::Receive),
    /// Ack messages, by their receipts
    Ack(settle::Ack),
    /// Nack messages, by their receipts: they are redelivered
    Nack(settle::Nack),
    /// Extend leases, by their receipts
    Extend(settle::Extend),
    /// Show messages without taking them
    Peek(inspect::Peek),
    /// Show which consumer has which message, and until when
    Leases(inspect::Leases),
    /// Say why a message is not delivered, or all of a queue, and what to do
    Explain(message::Explain),
    /// Delete single messages, or promote delayed ones
    #[command(subcommand)]
    Message(message::Message),
    /// Move dead-lettered messages back to where they came from
    Redrive(redrive::Redrive),
    /// Create, list and revoke bearer tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Begin a cluster, show how it is, let another node lead, take one out
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Show the server's version and limits, and what your token may do
    Server(server::ServerArgs),
    /// Open the server's web page, with your token
    Web(web::WebArgs),
    /// Create and change queues, topics and bindings as a file says
    Apply(apply::Apply),
    /// Back up a running server into a file
    Backup(backup::BackupArgs),
    /// Make a data directory from a backup
    Restore(backup::Restore),
    /// Verify the data directory of a server that does not run
    Check(check::Check),
    /// Measure how fast a server is
    Bench(bench::Bench),
}

impl Cli {
    /// Does what was typed. It needs a tokio runtime with more than one thread: printing may block one.
    pub async fn run(self) -> Result<()> {
        let global = &self.global;
        match self.command {
            CliCommand::Serve(command) => command.run().await,
            CliCommand::Queue(command) => command.run(global).await,
            CliCommand::Topic(command) => command.run(global).await,
            CliCommand::Publish(command) => command.run(global).await,
            CliCommand::Subscribe(command) => command.run(global).await,
            CliCommand::Receive(command) => command.run(global).await,
            CliCommand::Ack(command) => command.run(global).await,
            CliCommand::Nack(command) => command.run(global).await,
            CliCommand::Extend(command) => command.run(global).await,
            CliCommand::Peek(command) => command.run(global).await,
            CliCommand::Leases(command) => command.run(global).await,
            CliCommand::Explain(command) => command.run(global).await,
            CliCommand::Message(command) => command.run(global).await,
            CliCommand::Redrive(command) => command.run(global).await,
            CliCommand::Token(command) => command.run(global).await,
            CliCommand::Cluster(command) => command.run(global).await,
            CliCommand::Server(command) => command.run(global).await,
            CliCommand::Web(command) => command.run(global).await,
            CliCommand::Apply(command) => command.run(global).await,
            CliCommand::Backup(command) => command.run(global).await,
            CliCommand::Restore(command) => command.run(global).await,
            CliCommand::Check(command) => command.run(global).await,
            CliCommand::Bench(command) => command.run(global).await,
        }
    }
}

#[cfg(test)]
mod tests;
