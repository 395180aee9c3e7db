//! The options that every client command accepts.

use std::path::PathBuf;

use clap::Args;

/// The options of every client command.
#[derive(Clone, Debug, Args)]
pub struct GlobalArgs {
    /// Print one JSON object per line
    #[arg(long, global = true, help_heading = "Client options")]
    pub json: bool,
    /// The file with the server's address and credentials [default: $BBQ_PROFILE, else none if $BBQ_URL is
    /// set, else ./bbq-data/client.toml]. Without this flag, $BBQ_URL, $BBQ_CA_FILE and $BBQ_TOKEN replace
    /// the file's values
    #[arg(long, value_name = "FILE", global = true, help_heading = "Client options")]
    pub profile: Option<PathBuf>,
    /// Use HTTP/2 instead of HTTP/3, like BBQ_TRANSPORT=http2
    #[arg(long, global = true, help_heading = "Client options")]
    pub http2: bool,
}
