//! The `bbq` command line.
//!
//! The commands in this module run a server or work on its data directory. All others are ordinary clients,
//! and are in `bbq_cli`.

mod check;
mod completions;
mod ephemeral;
mod privileges;
mod rescue;
mod restore;
mod restore_early;
mod salvage;
mod serve;

use std::path::PathBuf;

use anyhow::Result;
use bbq_cli::{ClientCommand, ClusterCall, GlobalArgs, TokenCall};
use clap::{CommandFactory as _, Parser, Subcommand};

/// BBQ, a durable message queue over gRPC on HTTP/3.
#[derive(Debug, Parser)]
#[command(name = "bbq", version, after_help = EXAMPLES, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(subcommand)]
    command: CliCommand,
}

const EXAMPLES: &str = "\
Examples:
  bbq serve                                   start a server here, with its data in ./bbq-data
  bbq queue create jobs
  bbq publish jobs 'hello'
  bbq subscribe jobs --exec 'wc -c'           run a command for each message; exit code 0 acks it";

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Run a server
    Serve(serve::Serve),
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Create, list, rotate and revoke bearer tokens
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show the cluster's status, transfer leadership, remove nodes, finalize an upgrade
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create a data directory from a backup
    Restore(restore::Restore),
    /// Verify the data directory of a stopped server
    Check(check::Check),
    /// Make a backup from the data directory of a server that cannot apply its journal
    Salvage(salvage::Salvage),
    /// Print a script that completes commands and flags in a shell
    Completions(completions::Completions),
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    #[command(flatten)]
    Call(TokenCall),
    /// If every admin token is lost: make the server write a profile with a new one
    Recover {
        /// The data directory of the server, running or stopped; in a cluster, of the running leader
        #[arg(value_name = "DIR")]
        data_dir: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    #[command(flatten)]
    Call(ClusterCall),
    /// Make a stopped node a one-node cluster, after a majority of the nodes is permanently lost
    ForceNew {
        /// The node's data directory
        #[arg(value_name = "DIR")]
        data_dir: PathBuf,
    },
}

impl Cli {
    /// If root runs a command on another user's data directory, switches to that user. Call this before any
    /// other thread starts.
    ///
    /// # Errors
    /// If the switch fails, or if a restore has invalid settings or a directory that any user could have planted.
    pub fn drop_privileges(&mut self) -> Result<()> {
        match &mut self.command {
            CliCommand::Restore(command) => command.drop_privileges(),
            CliCommand::Check(check::Check { data_dir })
            | CliCommand::Salvage(salvage::Salvage { data_dir, .. })
            | CliCommand::Cluster(ClusterCommand::ForceNew { data_dir }) => {
                privileges::become_owner_of(data_dir, None)
            }
            _ => Ok(()),
        }
    }

    /// Whether the command runs a server.
    #[must_use]
    pub fn is_server(&self) -> bool {
        matches!(self.command, CliCommand::Serve(_))
    }

    /// Runs the command. `runtime` must be multi-threaded, because printing can block a thread.
    ///
    /// This is not an `async fn`, because rustc would then compile every command, and much of the server, a
    /// second time in the calling crate.
    pub fn run(self, runtime: &tokio::runtime::Runtime) -> Result<()> {
        runtime.block_on(self.dispatch()).map_err(restore_early::advise)
    }

    async fn dispatch(self) -> Result<()> {
        let global = &self.global;
        match self.command {
            CliCommand::Serve(command) => command.run().await,
            CliCommand::Client(command) => command.run(global).await,
            CliCommand::Token(TokenCommand::Call(call)) => call.run(global).await,
            CliCommand::Token(TokenCommand::Recover { data_dir }) => {
                rescue::recover_admin_token(global, &data_dir)
            }
            CliCommand::Cluster(ClusterCommand::Call(call)) => call.run(global).await,
            CliCommand::Cluster(ClusterCommand::ForceNew { data_dir }) => {
                rescue::force_new(global, data_dir).await
            }
            CliCommand::Restore(command) => command.run(global).await,
            CliCommand::Check(command) => command.run(global).await,
            CliCommand::Salvage(command) => command.run(global).await,
            CliCommand::Completions(command) => command.run(Cli::command()),
        }
    }
}

#[cfg(test)]
mod tests;
