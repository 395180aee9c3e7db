//! How every client and the CLI find their server: one table of `BBQ_*` variables and what they lead to.
//!
//! Each program starts in a directory whose `bbq-data/client.toml` belongs to the `local` server, and
//! publishes one message. The variables may lead it to the `remote` server instead, or make it fail.

use std::path::PathBuf;

use bbq_client::{Pem, Profile};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Cli, Process, Server, Setup, bbq};
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::process::Command;

use super::{Language, PROFILE_VARIABLES};

/// Nothing listens on this port.
const DEAD_URL: &str = "https://127.0.0.1:1";
const WRONG_TOKEN: &str = "bbq_wrong_hush";

type Variables = Vec<(&'static str, String)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expected {
    Local,
    Remote,
    /// Nothing is stored, and the error has this word, in upper or lower case.
    Failure(&'static str),
}

struct Servers {
    local: Server,
    remote: Server,
    /// The port of `remote`'s plaintext listener.
    plaintext_port: u16,
    directory: TempDir,
}

fn url(server: &Server) -> String {
    format!("https://{}", server.address)
}

fn ca(server: &Server) -> String {
    server.data().join("ca.pem").display().to_string()
}

fn token(server: &Server) -> String {
    server.profile().token.unwrap()
}

impl Servers {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let local = Setup::at(&directory.path().join("bbq-data")).start();
        let plaintext = non_ephemeral_address();
        let remote = Setup::new().args(&["--set", &format!("plaintext.listen={plaintext}")]);
        let (local, remote) = tokio::join!(local, remote.start());
        Self { local, remote, plaintext_port: plaintext.port(), directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file, and returns its path.
    fn file(&self, name: &str, text: impl AsRef<[u8]>) -> String {
        std::fs::write(self.path(name), text).unwrap();
        self.path(name).display().to_string()
    }

    /// Saves a profile, and returns its path.
    fn profile(&self, name: &str, profile: &Profile) -> String {
        profile.save(self.path(name)).unwrap();
        self.path(name).display().to_string()
    }

    /// The files of `remote`'s client, as Windows saves them, and a file without an end.
    fn file_cases(&self) -> Vec<(&'static str, Variables, Expected)> {
        use Expected::{Failure, Remote};

        let Self { local, remote, .. } = self;
        let notepad = |text: &str| format!("\u{feff}{}\r\n", text.trim().replace('\n', "\r\n"));
        let utf_16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        let [other_ca, ca] = [local, remote].map(|server| std::fs::read_to_string(ca(server)).unwrap());
        self.file("saved.pem", notepad(&other_ca) + &notepad(&ca));
        self.file("saved-token", notepad(&token(remote)));
        let profile = format!("url = '{}'\nca = 'saved.pem'\ntoken_file = 'saved-token'", url(remote));
        let saved = ("BBQ_PROFILE", self.file("saved.toml", notepad(&profile)));
        let with = |name, path| vec![saved.clone(), (name, path)];
        let home = ("HOME", self.path("").display().to_string());
        self.file("home.toml", profile.replace("'saved", "'~/saved"));
        let in_home = [
            home.clone(),
            ("BBQ_URL", url(remote)),
            ("BBQ_CA_FILE", "~/saved.pem".into()),
            ("BBQ_TOKEN_FILE", "~/saved-token".into()),
        ];
        let wide = Failure("UTF-16");
        vec![
            ("home", in_home.into(), Remote),
            ("home-in-a-profile", vec![home, ("BBQ_PROFILE", "~/home.toml".into())], Remote),
            ("notepad", vec![saved.clone()], Remote),
            ("utf-16-profile", vec![("BBQ_PROFILE", self.file("16.toml", utf_16(&notepad(&profile))))], wide),
            ("utf-16-ca", with("BBQ_CA_FILE", self.file("16.pem", utf_16(&notepad(&ca)))), wide),
            ("utf-16-token", with("BBQ_TOKEN_FILE", self.file("16", utf_16(&token(remote)))), wide),
            ("endless-token", with("BBQ_TOKEN_FILE", "/dev/zero".into()), Failure("16 MiB")),
        ]
    }

    fn variable_cases(&self) -> Vec<(&'static str, Variables, Expected)> {
        use Expected::{Failure, Local, Remote};

        let Self { local, remote, .. } = self;
        let remote_url = ("BBQ_URL", url(remote));
        let remote_ca = ("BBQ_CA_FILE", ca(remote));
        let remote_token = ("BBQ_TOKEN", token(remote));
        let token_file = ("BBQ_TOKEN_FILE", self.file("token", token(remote) + "\n"));
        let moved = self.profile("moved.toml", &Profile { url: DEAD_URL.into(), ..remote.profile() });
        let other = Profile {
            ca: Some(Pem::File(ca(local).into())),
            token_file: Some(self.file("local-token", token(local)).into()),
            ..Profile::new(url(local))
        };
        let other = ("BBQ_PROFILE", self.profile("other.toml", &other));
        let all = [remote_url.clone(), remote_ca.clone(), remote_token.clone()];
        let padded = all.clone().map(|(name, value)| (name, format!(" {value}\n")));
        let two_urls = ("BBQ_URL", format!("{},{DEAD_URL}", url(remote)));
        let local_url = ("BBQ_URL", url(local));
        let invalid_url = ("BBQ_URL", "ftp://127.0.0.1:1".to_owned());
        let missing_ca = ("BBQ_CA_FILE", "/no/such/ca.pem".to_owned());
        // Clients don't count 0.0.0.0 as loopback, but the kernel connects it to 127.0.0.1.
        let http_url = format!("http://0.0.0.0:{}", self.plaintext_port);
        // On a dual-stack socket, Java would connect 0.0.0.0 to ::1.
        let ipv4 = ("JAVA_TOOL_OPTIONS", "-Djava.net.preferIPv4Stack=true".to_owned());
        let http = [("BBQ_URL", http_url.clone()), remote_token.clone(), ipv4.clone()];
        let http_profile = Profile { url: http_url, ..remote.profile() };
        let refusing = ("BBQ_PROFILE", self.profile("refusing.toml", &http_profile));
        let allowing = Profile { allow_plaintext: true, ..http_profile };
        let allowing = ("BBQ_PROFILE", self.profile("allowing.toml", &allowing));
        let allow = |value: &str| ("BBQ_ALLOW_PLAINTEXT", value.to_owned());
        let refused = Failure("BBQ_ALLOW_PLAINTEXT=true");
        vec![
            ("empty-is-unset", PROFILE_VARIABLES.map(|name| (name, String::new())).into(), Local),
            ("trimmed", padded.into(), Remote),
            ("two-urls-and-a-file", vec![two_urls, remote_ca.clone(), token_file.clone()], Remote),
            ("all-replace-a-profile", [&all[..], &[other]].concat(), Remote),
            ("one-replaces-a-field", vec![("BBQ_PROFILE", moved), remote_url.clone()], Remote),
            ("one-replaces-the-default", vec![("BBQ_TOKEN", WRONG_TOKEN.into())], Failure("token")),
            // The local server would accept the default profile's secret, so a failure shows that none came.
            ("no-default-secret", vec![local_url.clone(), ("BBQ_CA_FILE", ca(local))], Failure("token")),
            ("system-roots", vec![local_url, ("BBQ_TOKEN", token(local))], Failure("certificate")),
            ("two-secrets", [&all[..], &[token_file]].concat(), Failure("BBQ_TOKEN_FILE")),
            ("plaintext-refused", http.to_vec(), refused),
            ("plaintext-allowed", [&http[..], &[allow("true")]].concat(), Remote),
            ("plaintext-needs-no-ca", [&http[..], &[allow("true"), missing_ca.clone()]].concat(), Remote),
            ("plaintext-by-profile", vec![allowing.clone(), ipv4.clone()], Remote),
            ("plaintext-variable-allows", vec![refusing, allow("true"), ipv4], Remote),
            ("plaintext-variable-refuses", vec![allowing, allow("false")], refused),
            ("invalid-allow-plaintext", vec![allow("yes")], Failure("BBQ_ALLOW_PLAINTEXT")),
            ("missing-ca", vec![remote_url, missing_ca, remote_token.clone()], Failure("BBQ_CA_FILE")),
            ("invalid-url", vec![invalid_url, remote_ca, remote_token], Failure("BBQ_URL")),
            ("invalid-transport", vec![("BBQ_TRANSPORT", "smoke".into())], Failure("BBQ_TRANSPORT")),
        ]
    }

    fn cases(&self) -> Vec<(&'static str, Variables, Expected)> {
        [self.variable_cases(), self.file_cases()].concat()
    }

    /// Runs `command`, which publishes to `queue`, and checks where the message arrives.
    async fn check(&self, mut command: Command, queue: &str, variables: Variables, expected: Expected) {
        let (local, remote) = tokio::join!(self.local.client(), self.remote.client());
        for client in [&local, &remote] {
            client.ensure_queue(queue).await.unwrap();
        }
        command.current_dir(self.directory.path()).envs(variables);
        let mut process = Process::spawn(command);
        process.try_write(b"publish 1 1\n").await;
        // It prints the result of its publish, or exits.
        process.stdout.prints("\n").await;
        process.close_stdin();
        process.wait().await;

        let printed = process.stdout.text() + &process.stderr.text();
        let mut stored = Vec::new();
        for (client, server) in [(local, Expected::Local), (remote, Expected::Remote)] {
            if client.get_queue(queue).await.unwrap().stats.unwrap().ready > 0 {
                stored.push(server);
            }
        }
        if let Expected::Failure(word) = expected {
            assert_eq!(stored, [], "{queue}");
            assert!(printed.to_lowercase().contains(&word.to_lowercase()), "{queue}: no {word:?}");
        } else {
            assert_eq!(stored, [expected], "{queue}");
        }
        for secret in [token(&self.local), token(&self.remote), WRONG_TOKEN.to_owned()] {
            assert!(!printed.contains(&secret), "{queue}: a token was printed");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_reads_the_environment_alike() {
    let languages = super::prepared().await;
    let servers = Servers::start().await;
    let cases = servers.cases();
    let check_language = async |language: &&Language| {
        for (name, variables, expected) in cases.clone() {
            let queue = format!("{}-{name}", language.name);
            let command = language.scripted("auto", &queue, 0);
            servers.check(command, &format!("{queue}-out"), variables, expected).await;
        }
    };
    join_all(languages.iter().map(check_language)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_reads_the_environment_like_a_client_and_its_flag_wins() {
    let servers = Servers::start().await;
    let publish = |queue: &str| {
        let mut command = bbq();
        command.args(["publish", queue, "hello"]);
        command
    };
    for (name, variables, expected) in servers.cases() {
        servers.check(publish(name), name, variables, expected).await;
    }
    let Servers { local, remote, .. } = &servers;
    let variables = vec![("BBQ_URL", url(remote)), ("BBQ_CA_FILE", ca(remote)), ("BBQ_TOKEN", token(remote))];
    let mut command = publish("flag");
    command.arg("--profile").arg(local.profile_path());
    servers.check(command, "flag", variables.clone(), Expected::Local).await;

    // A server in such an environment still starts, and the CLI needs no file at all.
    let setup = variables.iter().fold(Setup::new(), |setup, (name, value)| setup.env(name, value));
    setup.env("BBQ_BINARY", "bbq").start().await;
    let empty = tempfile::tempdir().unwrap();
    for args in [&["queue", "list"][..], &["bench", "--messages", "1"]] {
        let cli = Cli::new(args).current_dir(empty.path());
        variables.iter().fold(cli, |cli, (name, value)| cli.env(name, value)).run().await.ok();
    }
}
