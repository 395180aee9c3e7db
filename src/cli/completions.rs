//! `bbq completions`: prints a shell's completion script, generated from the definition of the command line.

use std::io::Write as _;

use anyhow::Result;
use bbq_cli::output::OutputClosed;
use clap::Args;
use clap_complete::Shell;

const EXAMPLES: &str = "\
Examples:
  source <(bbq completions bash)              in ~/.bashrc
  source <(bbq completions zsh)               in ~/.zshrc, after compinit
  bbq completions fish | source               in ~/.config/fish/config.fish";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Completions {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

impl Completions {
    pub(super) fn run(self, mut command: clap::Command) -> Result<()> {
        // The generator panics if a write fails, so it gets a buffer.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "bbq", &mut script);
        let mut out = std::io::stdout();
        match out.write_all(&script).and_then(|()| out.flush()) {
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Err(OutputClosed.into()),
            written => Ok(written?),
        }
    }
}
