//! `bbq web`: prints the address of the server's web page, and opens it in a browser. The address contains
//! the access token, which logs the user in.
//!
//! Other users can see a process's arguments, so the address is never passed to the browser directly. The
//! browser gets a private HTML file that redirects to it.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, anyhow};
use bbq_client::Profile;
use clap::Args;
use http::Uri;
use tokio::process::Command;

use super::GlobalArgs;
use super::connection::load_profile;
use super::output::Output;
use super::record::json_object;
use crate::config::Config;
use crate::server::WEB_URL_FILE;

/// The name of the redirect file, which is created in the client profile's directory.
const REDIRECT_FILE: &str = "web.html";

#[derive(Debug, Args)]
pub(super) struct WebArgs {
    /// Only print the address
    #[arg(long)]
    no_open: bool,
}

impl WebArgs {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let (path, profile) = load_profile(global.profile.as_deref())?;
        // The server writes the URL file next to its profile. It is wrong if `BBQ_URL` names another server.
        let is_for_this_server =
            |path: &&Path| Profile::load(path).is_ok_and(|saved| saved.url == profile.url);
        let url_file =
            path.as_deref().filter(is_for_this_server).map(|path| path.with_file_name(WEB_URL_FILE));
        let known_url =
            url_file.and_then(|file| fs::read_to_string(file).ok()).map(|url| url.trim().to_owned());
        let page_url = known_url.clone().or_else(|| guess_address(&profile.url)).ok_or_else(|| {
            anyhow!(
                "cannot determine the web page's address from {}; open the page in a browser and log in \
                 with the token",
                profile.url
            )
        })?;
        let token = profile.token_file.map(std::fs::read_to_string).transpose()?.or(profile.token);
        // Never send the token to a guessed address without TLS: another program could be listening there.
        let token = token.filter(|_| page_url.starts_with("https:") || known_url.is_some());
        let address =
            token.map_or_else(|| page_url.clone(), |token| format!("{page_url}/#token={}", token.trim()));
        Output::new(global)
            .print_result(&address, &json_object([("address", address.as_str().into())]).into())?;
        let has_browser = ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
        // Without a profile there is no private directory for the redirect file.
        if let Some(path) = path.filter(|_| !self.no_open && (has_browser || cfg!(target_os = "macos"))) {
            // Not fatal, because the address has been printed.
            if let Err(error) = open_in_browser(&path.with_file_name(REDIRECT_FILE), &address).await {
                super::print_stderr(format_args!("cannot open a browser: {error}"));
            }
        }
        Ok(())
    }
}

/// Guesses the page's address from the server's URL and the default web port.
fn guess_address(url: &str) -> Option<String> {
    let url: Uri = url.split(',').next()?.parse().ok()?;
    let port = Config::default().web.listen.0?.port();
    let host = url.host()?;
    let is_loopback = ["localhost", "127.0.0.1", "[::1]"].contains(&host);
    Some(format!("http{}://{host}:{port}", if is_loopback { "" } else { "s" }))
}

async fn open_in_browser(file: &Path, address: &str) -> io::Result<()> {
    // Remove any existing file instead of overwriting it, because it may be readable by others.
    let _ = fs::remove_file(file);
    let mut html = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file)?;
    write!(html, "<!doctype html><meta http-equiv=\"refresh\" content=\"0; url={address}\">")?;
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut command = Command::new(program);
    let status = command.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if status.await?.success() { Ok(()) } else { Err(io::Error::other(format!("{program} failed"))) }
}

#[cfg(test)]
mod tests {
    use super::guess_address;

    #[test]
    fn the_guessed_address_uses_tls_unless_it_is_loopback() {
        let page = |url| guess_address(url).unwrap();
        assert_eq!(page("https://queue.example:6789,https://b:1"), "https://queue.example:6791");
        assert_eq!(page("https://127.0.0.1:7000"), "http://127.0.0.1:6791");
    }
}
