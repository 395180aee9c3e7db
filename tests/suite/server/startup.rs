//! Startup errors: exit code 1, one line that names the problem and the remedy, and no files changed.

use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use bbq_harness::cluster::files;
use bbq_harness::command::Cli;
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Output, Server, Setup};
use tempfile::TempDir;

/// Asserts exit code 1, no banner, no panic, and one error line that contains all `fragments`.
#[track_caller]
fn assert_fails(output: &Output, fragments: &[&str]) {
    let error = output.clone().error_line();
    for fragment in fragments {
        assert!(error.contains(fragment), "{fragment:?} is not in: {error}");
    }
    assert!(!output.stderr.contains("panicked"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_server_is_kept_out_of_a_data_directory() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "a"]).await.ok();
    let profile = std::fs::read(server.profile_path()).unwrap();
    let directory = server.data();
    let pid = server.process.pid().as_raw_nonzero().to_string();
    assert_fails(
        &Setup::at(&directory).run().await,
        &["in use by process", &pid, directory.to_str().unwrap()],
    );
    // The profile is unchanged, and the first server still works.
    assert_eq!(std::fs::read(server.profile_path()).unwrap(), profile);
    assert_eq!(server.run(&["receive", "q", "--json"]).await.json()[0]["body"], "a");
}

/// Binds a free port for both TCP and UDP.
fn free_port() -> (TcpListener, UdpSocket) {
    let address = non_ephemeral_address();
    (TcpListener::bind(address).unwrap(), UdpSocket::bind(address).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_named_with_its_protocol() {
    let (tcp, udp) = free_port();
    let address = tcp.local_addr().unwrap();
    let text = address.to_string();
    drop(udp);
    assert_fails(&Setup::new().listen(address).run().await, &["TCP", &text, "in use", "another address"]);
    let udp = UdpSocket::bind(address).unwrap();
    drop(tcp);
    let setup = Setup::new().listen(address);
    let directory = setup.data();
    assert_fails(&setup.clone().run().await, &["UDP", &text, "in use", "another address"]);
    assert!(!directory.exists(), "a server that could not listen created {}", directory.display());
    drop(udp);

    let (tcp, _udp) = free_port();
    let address = tcp.local_addr().unwrap();
    let output = Setup::new().operations_listen(address).run().await;
    assert_fails(&output, &["operations", &address.to_string(), "operations_listen"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_of_another_machine_is_refused() {
    let address = "192.0.2.1:6789".parse().unwrap();
    assert_fails(
        &Setup::new().listen(address).run().await,
        &["192.0.2.1:6789", "not an address of this machine"],
    );
    let set = Setup::new().args(&["--set", "plaintext.listen=192.0.2.1:6788"]);
    assert_fails(&set.run().await, &["192.0.2.1:6788", "loopback"]);
}

/// Writes a self-signed certificate and its key, and returns their paths.
fn certificate(directory: &Path, name: &str) -> (PathBuf, PathBuf) {
    let generated = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let path = |extension| directory.join(format!("{name}.{extension}"));
    std::fs::write(path("pem"), generated.cert.pem()).unwrap();
    std::fs::write(path("key"), generated.signing_key.serialize_pem()).unwrap();
    (path("pem"), path("key"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_certificate_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let (certificate_of_a, key_of_a) = certificate(directory.path(), "a");
    let (_, key_of_b) = certificate(directory.path(), "b");
    let garbage = directory.path().join("garbage");
    std::fs::write(&garbage, "nothing to see").unwrap();
    let damaged = directory.path().join("damaged");
    std::fs::write(&damaged, "-----BEGIN CERTIFICATE-----\n####\n-----END CERTIFICATE-----\n").unwrap();
    let missing = directory.path().join("missing");
    let with = |certificate: &Path, key: &Path| {
        let certificate = format!("tls.certificate={}", certificate.display());
        let key = format!("tls.key={}", key.display());
        Setup::new().args(&["--set", &certificate, "--set", &key])
    };
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    for (setup, fragments) in [
        (with(&missing, &key_of_a), [text(&missing), "no such file".to_owned()]),
        (with(&certificate_of_a, &missing), [text(&missing), "no such file".to_owned()]),
        (with(&garbage, &key_of_a), [text(&garbage), "-----BEGIN".to_owned()]),
        (with(&certificate_of_a, &garbage), [text(&garbage), "-----BEGIN".to_owned()]),
        (with(&damaged, &key_of_a), [text(&damaged), "PEM".to_owned()]),
        (with(&key_of_a, &key_of_a), [text(&key_of_a), "no certificate".to_owned()]),
        (with(&certificate_of_a, &certificate_of_a), [text(&certificate_of_a), "no private key".to_owned()]),
        (
            with(&certificate_of_a, &key_of_b),
            [text(&key_of_b), "does not match the first certificate".to_owned()],
        ),
    ] {
        assert_fails(&setup.run().await, &[&fragments[0], &fragments[1]]);
    }
    let alone = Setup::new().args(&["--set", &format!("tls.certificate={}", certificate_of_a.display())]);
    assert_fails(&alone.run().await, &["tls.key", "missing"]);
    // Control: the same files work when paired correctly.
    with(&certificate_of_a, &key_of_a).start().await;
}

/// Regenerating would overwrite the CA that clients trust.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_key_is_not_regenerated() {
    let mut server = Server::start().await;
    server.stop().await;
    std::fs::remove_file(server.data().join("ca.key")).unwrap();
    assert_fails(&server.restart_setup().run().await, &["ca.key", "ca.pem", "restore"]);
    assert!(server.data().join("ca.pem").exists());
}

/// As after a restore whose first start has generated a new CA.
#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_a_key_that_is_copied_back_late_keeps_its_ca() {
    let old = Server::start().await;
    let mut server = Server::start().await;
    server.stop().await;
    std::fs::copy(old.data().join("ca.key"), server.data().join("ca.key")).unwrap();
    assert_fails(&server.restart_setup().run().await, &["ca.key", "move ca.pem, server.pem and server.key"]);
    for derived in ["ca.pem", "server.pem", "server.key"] {
        std::fs::remove_file(server.data().join(derived)).unwrap();
    }
    let server = server.restart().await;
    let roots = |server: &Server| std::fs::read(server.data().join("ca.pem")).unwrap();
    assert_eq!(roots(&server), roots(&old));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_setting_is_reported_with_its_source() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    let config = |text: &str| {
        std::fs::write(&file, text).unwrap();
        Setup::new().args(&["--config", file.to_str().unwrap()])
    };
    let path = file.to_str().unwrap();
    assert_fails(&config("lisen = '127.0.0.1:0'").run().await, &[path, "`lisen`", "did you mean `listen`"]);
    assert_fails(
        &config("[limits]\nmesage_bytes = 5").run().await,
        &[path, "`limits.mesage_bytes`", "`limits.message_bytes`"],
    );
    assert_fails(&config("[limits]\nmessage_bytes = 'big'").run().await, &[path, "limits.message_bytes"]);
    assert_fails(&config("[limits\n").run().await, &[path]);
    assert_fails(
        &config("[limits]\nmessage_bytes = 1").run().await,
        &[path, "limits.message_bytes", "is 1", "1024"],
    );
    let missing = Setup::new().args(&["--config", "nowhere.toml"]);
    assert_fails(&missing.run().await, &["nowhere.toml"]);

    let env = Setup::new().env("BBQ_LISEN", "127.0.0.1:0");
    assert_fails(&env.run().await, &["BBQ_LISEN", "did you mean BBQ_LISTEN?"]);
    let env = Setup::new().env("BBQ_LIMITS__BATCH_ITEMS", "many");
    assert_fails(&env.run().await, &["BBQ_LIMITS__BATCH_ITEMS", "limits.batch_items"]);

    let set = |pair: &str| Setup::new().args(&["--set", pair]);
    assert_fails(
        &set("limits.bach_items=5").run().await,
        &["--set limits.bach_items", "`limits.bach_items`", "`limits.batch_items`"],
    );
    assert_fails(&set("limits.batch_items=0").run().await, &["--set limits.batch_items", "is 0", "1 to"]);
    assert_fails(&set("limits.batch_items").run().await, &["--set", "KEY=VALUE"]);
    assert_fails(&set("log.level=loud").run().await, &["log.level", "loud", "debug"]);
    assert_fails(&set("store.segment_bytes=1").run().await, &["store.segment_bytes", "65536"]);
    assert_fails(&Setup::new().args(&["--log-level", "loud"]).run().await, &["log.level", "loud", "debug"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_override_the_environment_which_overrides_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("bbq.toml");
    std::fs::write(&file, "[limits]\nin_flight_messages = 100\nbatch_items = 1\nmessage_bytes = 2000\n")
        .unwrap();
    let setup = Setup::new()
        .args(&[
            "--config",
            file.to_str().unwrap(),
            "--set",
            "limits.in_flight_messages=300",
            "--print-config",
        ])
        .env("BBQ_LIMITS__IN_FLIGHT_MESSAGES", "2")
        .env("BBQ_LIMITS__BATCH_ITEMS", "2");
    let directory = setup.data();
    let printed = setup.run().await.ok();
    let config: toml::Table = printed.parse().unwrap();
    let limit = |key: &str| config["limits"][key].as_integer().unwrap();
    assert_eq!((limit("in_flight_messages"), limit("batch_items"), limit("message_bytes")), (300, 2, 2000));
    assert!(!directory.exists(), "printing the configuration created {}", directory.display());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_of_another_format_is_left_alone() {
    let mut server = Server::start().await;
    server.stop().await;
    let data = server.data();
    let format = data.join("FORMAT");
    let text = std::fs::read_to_string(&format).unwrap();
    std::fs::write(&format, "bbq format 99 shards 3\n").unwrap();
    std::fs::rename(data.join("journal"), data.join("wal")).unwrap();
    std::fs::remove_file(data.join("LOCK")).unwrap();
    let tree = || {
        let stamp = |name: PathBuf| {
            let metadata = data.join(&name).metadata().unwrap();
            (name, metadata.len(), metadata.modified().unwrap())
        };
        files::list(&data).into_iter().chain([PathBuf::from(".")]).map(stamp).collect::<Vec<_>>()
    };
    let before = tree();

    let path = data.to_str().unwrap();
    let backup = format!("{path}/backup");
    let audit = format!("--set=audit.file={path}/audit.log");
    let fragments = ["format 99", "this binary is too old", path];
    assert_fails(&server.restart_setup().args(&[&audit]).run().await, &fragments);
    assert_eq!(tree(), before);
    let commands: [&[&str]; 5] = [
        &["check", path],
        &["salvage", path, &backup],
        &["restore", &backup, "--data-dir", path],
        &["cluster", "force-new", path],
        &["token", "recover", path],
    ];
    for command in commands {
        assert_fails(&Cli::new(command).run().await, &fragments);
        assert_eq!(tree(), before, "{command:?}");
    }

    std::fs::rename(data.join("wal"), data.join("journal")).unwrap();
    std::fs::write(&format, text).unwrap();
    server.restart().await;
}

/// A server that is pointed at a home directory by mistake writes nothing there.
#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_directory_is_left_alone() {
    let directory = TempDir::new().unwrap();
    let inside = directory.path().join("home");
    std::fs::create_dir(&inside).unwrap();
    std::fs::write(inside.join("thesis.txt"), "precious").unwrap();
    assert_fails(
        &Setup::at(&inside).run().await,
        &["thesis.txt", "not a data directory", inside.to_str().unwrap()],
    );
    let names =
        std::fs::read_dir(&inside).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>();
    assert_eq!(names, ["thesis.txt"]);
    let file = inside.join("thesis.txt");
    assert_fails(&Setup::at(&file).run().await, &[file.to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(file).unwrap(), "precious");
}

/// Runs the server under `ulimit LIMIT`.
fn with_ulimit(limit: &str) -> Setup {
    Setup::new().wrapper(&["sh", "-c", &format!("ulimit {limit}; exec \"$@\""), "sh"])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_low_open_file_limit_is_rejected_with_the_remedy() {
    let setup = with_ulimit("-n 100");
    let directory = setup.data();
    assert_fails(&setup.run().await, &["100 files", "needs 112", "ulimit -n", "LimitNOFILE="]);
    assert!(!directory.exists(), "the data directory was created");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_soft_limit_of_files_is_raised_to_the_hard_one() {
    let server = with_ulimit("-S -n 100").start().await;
    let limits = format!("/proc/{}/limits", server.process.pid().as_raw_nonzero());
    let limits = std::fs::read_to_string(limits).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let values: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(values[0], values[1], "soft and hard");
}

/// Otherwise every lost profile would leave behind another admin token that never expires.
#[tokio::test(flavor = "multi_thread")]
async fn a_restart_creates_no_second_admin_token_and_restores_file_permissions() {
    use std::os::unix::fs::PermissionsExt as _;

    let mut server = Server::start().await;
    let profile = server.profile();
    assert!(profile.discovery, "the profile must find the nodes that join later");
    assert!(server.stop().await.success());
    std::fs::set_permissions(server.profile_path(), std::fs::Permissions::from_mode(0o666)).unwrap();
    let mut server = server.restart().await;
    assert_eq!(std::fs::metadata(server.profile_path()).unwrap().permissions().mode() & 0o777, 0o600);
    server.process.stderr.contains("other users could have written this file").await;
    assert!(server.stop().await.success());
    std::fs::remove_file(server.profile_path()).unwrap();

    let server = server.restart().await;
    assert!(!server.profile_path().exists());
    for expected in ["the admin profile is missing", "bbq token recover"] {
        server.process.stderr.contains(expected).await;
    }
    let profile = bbq_client::Profile { url: format!("https://{}", server.address), ..profile };
    let client = bbq_client::Client::connect_lazily(&profile).unwrap();
    assert_eq!(client.all_tokens().await.unwrap().len(), 1);
}
