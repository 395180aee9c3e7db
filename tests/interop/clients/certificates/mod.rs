//! One CA file and one client key work alike in every client and the CLI: two tables, with the files that the
//! script `make` beside this file writes.
//!
//! `make test-interop` runs the first rows of each table, because each row starts a JVM.

use std::collections::BTreeMap;
use std::path::Path;

use bbq_client::{Client, Pem, Profile};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Process, Server, Setup, bbq, scaled};
use futures_util::future::join_all;
use tempfile::TempDir;
use tokio::process::Command;

use super::Language;

const DIRECTORY: &str = "tests/interop/clients/certificates";
const PASSWORD: &str = "password";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Trusted,
    Refused,
}

/// The CA file, the server's certificate, and whether the one vouches for the other.
const SERVERS: [(&str, &str, Verdict); 19] = [
    ("issuing", "vault", Verdict::Trusted),
    ("sibling", "vault", Verdict::Refused),
    ("joined", "manager", Verdict::Trusted),
    ("openssl-ca", "openssl", Verdict::Trusted),
    ("openssl-self", "openssl-self", Verdict::Trusted),
    ("misnamed-self", "misnamed-self", Verdict::Refused),
    ("expired-self", "expired-self", Verdict::Refused),
    ("root", "vault", Verdict::Trusted),
    ("vault", "vault", Verdict::Trusted),
    ("manager-ca", "manager", Verdict::Trusted),
    ("annotated", "manager", Verdict::Trusted),
    ("manager-self", "manager-self", Verdict::Trusted),
    ("keytool-ca", "keytool", Verdict::Trusted),
    ("keytool-self", "keytool-self", Verdict::Trusted),
    ("impostor", "vault", Verdict::Refused),
    ("issuing", "misnamed", Verdict::Refused),
    ("issuing", "expired", Verdict::Refused),
    ("issuing", "client-only", Verdict::Refused),
    ("issuing", "forged", Verdict::Refused),
];

const ALL: &[&str] = &["cli", "rust", "python", "go", "typescript", "java"];

/// A client key, and the programs that cannot use it.
const KEYS: [(&str, &[&str]); 9] = [
    ("sec1", &[]),
    ("keytool", &["cli", "rust"]),
    ("encrypted", ALL),
    ("p-521", ALL),
    ("pkcs1", &[]),
    ("ed25519", &["java"]),
    ("encrypted-sec1", ALL),
    ("rsa-1024", ALL),
    ("secp256k1", ALL),
];

/// A program that publishes one message.
#[derive(Clone, Copy)]
enum Program {
    Cli,
    Runner(&'static Language, &'static str),
    PythonHttp3,
}

impl Program {
    async fn all() -> Vec<Self> {
        let mut programs = vec![Self::Cli];
        for language in super::prepared().await {
            programs.extend(language.transports.iter().map(|transport| Self::Runner(language, transport)));
            if language.name == "python" {
                programs.push(Self::PythonHttp3);
            }
        }
        programs
    }

    fn client(self) -> &'static str {
        match self {
            Self::Cli => "cli",
            Self::Runner(language, _) => language.name,
            Self::PythonHttp3 => "python",
        }
    }

    fn name(self) -> String {
        match self {
            Self::Cli => "cli".to_owned(),
            Self::Runner(language, transport) => format!("{}-{transport}", language.name),
            Self::PythonHttp3 => "python-h3".to_owned(),
        }
    }

    /// Returns what the program has printed, unless its message is stored.
    async fn publish(self, admin: &Client, variables: &[(&str, String)]) -> Result<(), String> {
        let stem = format!("q{:x}", rand::random::<u64>());
        let queue = format!("{stem}-out");
        admin.ensure_queue(queue.as_str()).await.unwrap();
        let mut command = match self {
            Self::Cli => bbq(),
            Self::Runner(language, transport) => language.scripted(transport, &stem, 0),
            Self::PythonHttp3 => super::named("python").command("example"),
        };
        match self {
            Self::Cli => command.args(["publish", &queue, "hello"]),
            Self::Runner(..) => &mut command,
            Self::PythonHttp3 => {
                command.arg(bbq_harness::root().join(DIRECTORY).join("publish_over_http3.py"))
            }
        };
        command.env("QUEUE", &queue).envs(variables.iter().cloned());
        let mut process = Process::spawn(command);
        process.try_write(b"publish 1 1\n").await;
        // It prints the result of its publish, or exits.
        process.stdout.prints("\n").await;
        process.close_stdin();
        process.wait().await;
        match admin.get_queue(&queue).await.unwrap().stats.unwrap().ready {
            0 => Err(process.stdout.text() + &process.stderr.text()),
            _ => Ok(()),
        }
    }
}

struct Files(TempDir);

impl Files {
    async fn make(what: &str) -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.run(&format!("\"$MAKE\" {what}")).await;
        files
    }

    fn path(&self, name: &str, extension: &str) -> String {
        self.0.path().join(format!("{name}.{extension}")).display().to_string()
    }

    async fn run(&self, script: &str) {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir(self.0.path()).env("PASSWORD", PASSWORD);
        let output =
            command.env("MAKE", bbq_harness::root().join(DIRECTORY).join("make")).output().await.unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    /// Starts a server with the certificate `name`. Its admin needs no TLS, because that may be refused.
    async fn serve(&self, name: &str) -> (Server, Client) {
        let plaintext = non_ephemeral_address();
        let settings = [
            format!("--set=tls.certificate={}", self.path(name, "chain")),
            format!("--set=tls.key={}", self.path(name, "key")),
            format!("--set=plaintext.listen={plaintext}"),
        ];
        let server = Setup::new().args(&settings.each_ref().map(String::as_str)).start().await;
        let profile =
            Profile { token: server.profile().token, ..Profile::new(format!("http://{plaintext}")) };
        let admin = Client::connect(profile).await.unwrap();
        (server, admin)
    }

    /// Saves the profile of a client that has only the key `name` and its certificate.
    fn key_profile(&self, server: &Server, name: &str) -> [(&'static str, String); 1] {
        let file = |extension| Some(Pem::File(self.path(name, extension).into()));
        let profile = Profile {
            token: None,
            client_certificate: file("pem"),
            client_key: file("key"),
            ..server.profile()
        };
        profile.save(Path::new(&self.path(name, "toml"))).unwrap();
        [("BBQ_PROFILE", self.path(name, "toml"))]
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_trusts_the_same_servers() {
    let programs = Program::all().await;
    let files = Files::make("servers").await;
    let rows = scaled(&SERVERS[..7], &SERVERS[..]);
    if rows.iter().any(|(ca, ..)| ca.starts_with("keytool")) {
        files.run("\"$MAKE\" keytool-servers").await;
    }
    let mut failures = Vec::new();
    for (row, &(ca, certificate, expected)) in rows.iter().enumerate() {
        let (server, admin) = files.serve(certificate).await;
        let (url, token) = (format!("https://{}", server.address), server.profile().token.unwrap());
        let ca_file = files.path(ca, "pem");
        // The rows take turns in naming the CA by the variable, and as the text of a profile's `ca`.
        let variables = if row % 2 == 0 {
            vec![("BBQ_URL", url), ("BBQ_TOKEN", token), ("BBQ_CA_FILE", ca_file)]
        } else {
            let text = Pem::Inline(std::fs::read_to_string(ca_file).unwrap());
            let path = files.path("client", "toml");
            Profile { ca: Some(text), token: Some(token), ..Profile::new(url) }
                .save(Path::new(&path))
                .unwrap();
            vec![("BBQ_PROFILE", path)]
        };
        let outcomes = join_all(programs.iter().map(|program| program.publish(&admin, &variables))).await;
        for (program, outcome) in programs.iter().zip(outcomes) {
            let is_right = match &outcome {
                Ok(()) => expected == Verdict::Trusted,
                Err(printed) => {
                    expected == Verdict::Refused && printed.to_lowercase().contains("certificate")
                }
            };
            if !is_right {
                failures.push(format!(
                    "{}, {ca} for {certificate}: not {expected:?}: {outcome:?}",
                    program.name()
                ));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_key_works_or_its_error_has_a_command_that_helps() {
    let programs = Program::all().await;
    let files = Files::make("clients").await;
    let server =
        Server::start_with(&["--set", &format!("tls.client_ca={}", files.path("root", "pem"))]).await;
    server.run(&["token", "create", "worker", "--for", "worker.example.com", "--grant", "admin"]).await.ok();
    let admin = server.client().await;
    let mut failures = Vec::new();
    for &(key, refusing) in scaled(&KEYS[..4], &KEYS[..]) {
        let variables = files.key_profile(&server, key);
        let outcomes = join_all(programs.iter().map(|program| program.publish(&admin, &variables))).await;
        // Each distinct remedy, and the first program that has given it.
        let mut remedies = BTreeMap::new();
        for (program, outcome) in programs.iter().zip(outcomes) {
            let printed = outcome.as_ref().err();
            let remedy = printed.and_then(|text| text.split('`').rfind(|part| part.starts_with("openssl ")));
            match (refusing.contains(&program.client()), remedy) {
                (true, Some(remedy)) => _ = remedies.entry(remedy.to_owned()).or_insert(program),
                (false, _) if outcome.is_ok() => {}
                _ => failures.push(format!("{}, {key}: {outcome:?}", program.name())),
            }
        }
        for (remedy, program) in remedies {
            let command = remedy.replace("NEW_KEY", "new.key");
            if command.contains("-in KEY") {
                let command = command.replace("KEY", &format!("{key}.key -passin env:PASSWORD"));
                files.run(&format!("{command}; cp {key}.pem new.pem")).await;
            } else {
                files.run(&format!("{command}; \"$MAKE\" client new")).await;
            }
            if let Err(printed) = program.publish(&admin, &files.key_profile(&server, "new")).await {
                failures.push(format!("{}, {key}, after {remedy}: {printed}", program.name()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
