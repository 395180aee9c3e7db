//! `bbq web`: prints the address of the server's web page, and opens it in a browser.
//!
//! The server reports the address over the authenticated connection, with a one-time code that logs the user
//! in. The access token is in no address.
//!
//! Other users can see a process's arguments, so the address is never passed to the browser directly. The
//! browser gets a private HTML file that redirects to it.

use std::io;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, ensure};
use bbq_client::ProfileSource;
use bbq_client::proto::CreateWebLoginResponse;
use bbq_os::{files, platform};
use clap::Args;
use tokio::process::Command;

use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::output::{Output, print_stderr};
use crate::record::json_object;

/// The name of the redirect file, which is created in the client profile's directory.
const REDIRECT_FILE: &str = "web.html";

#[derive(Debug, Args)]
pub struct WebArgs {
    /// Only print the address; it logs in once, within a minute
    #[arg(long)]
    no_open: bool,
}

impl WebArgs {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| self.show(global, client.create_web_login().await?).await).await
    }

    async fn show(&self, global: &GlobalArgs, login: CreateWebLoginResponse) -> Result<()> {
        let CreateWebLoginResponse { url, code, needs_tunnel, .. } = login;
        let address = if code.is_empty() { url } else { format!("{url}/#code={code}") };
        // The address goes into HTML.
        let is_plain = address.chars().all(|it| it.is_ascii_alphanumeric() || ":/.-_[]#=%".contains(it));
        ensure!(
            is_plain && address.starts_with("http"),
            "the server reported an invalid address: {address:?}"
        );
        files::restrict_new_stdout();
        Output::new(global)
            .print_result(&address, &json_object([("address", address.as_str().into())]).into())?;
        if code.is_empty() {
            print_stderr("a client certificate cannot log in to the page, so it will ask for a token");
        }
        if needs_tunnel {
            // On this machine, any program could be listening at that address.
            print_stderr(
                "the page listens only on the server's own machine; forward its port (`ssh -L`, `kubectl \
                 port-forward`) before you open the address, or set web.listen",
            );
            return Ok(());
        }
        let source = ProfileSource::of(global.profile.as_deref());
        // Without a profile there is no private directory for the redirect file.
        if !self.no_open
            && let Some(path) = source.path()
            && let Some(program) = platform::browser_opener()
        {
            // Not fatal, because the address has been printed.
            if let Err(error) = open_in_browser(program, &path.with_file_name(REDIRECT_FILE), &address).await
            {
                print_stderr(format_args!("cannot open a browser: {error}"));
            }
        }
        Ok(())
    }
}

async fn open_in_browser(program: &str, file: &Path, address: &str) -> io::Result<()> {
    let html = format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={address}\">");
    files::replace(file, html.as_bytes(), files::PRIVATE_MODE)?;
    let mut command = Command::new(program);
    let status = command.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if status.await?.success() { Ok(()) } else { Err(io::Error::other(format!("{program} failed"))) }
}
