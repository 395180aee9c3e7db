//! The CLI and the server refuse files that other users could have written, and create private ones.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use bbq_client::{Pem, Profile};
use bbq_harness::authority::{CertificateAuthority, HOUR};
use bbq_harness::command::bbq;
use bbq_harness::{Cli, Server, Setup};

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_checks_each_file_that_its_profile_names() {
    let server = Server::start().await;
    let directory = tempfile::tempdir().unwrap();
    let [profile, token, ca] = ["client.toml", "token", "ca.pem"].map(|name| directory.path().join(name));
    // The layout of a Kubernetes secret.
    fs::create_dir(directory.path().join("..data")).unwrap();
    symlink("..data/token", &token).unwrap();
    fs::write(&token, server.profile().token.unwrap()).unwrap();
    chmod(&token, 0o440);
    fs::copy(server.data().join("ca.pem"), &ca).unwrap();
    let token_file = Some(token.clone());
    let ca_file = Some(Pem::File(ca.clone()));
    Profile { token: None, token_file, ca: ca_file, ..server.profile() }.save(&profile).unwrap();
    let run = async || Cli::new(&["queue", "list"]).profile(&profile).run().await;

    for file in [&token, &ca, &profile] {
        chmod(file, 0o646);
        let error = run().await.error_line();
        assert!(error.contains(&format!("chmod go-w {}", file.display())), "{error}");
        chmod(file, 0o440);
    }
    assert!(!run().await.stderr.contains("chmod"));
    chmod(&token, 0o644);
    let output = run().await;
    assert!(output.stderr.contains("other users can read it"), "{}", output.stderr);
    output.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_checks_each_file_that_decides_whom_it_trusts() {
    let ca = CertificateAuthority::new("ours");
    ca.issue("server", "127.0.0.1", HOUR);
    ca.write("open", "");
    chmod(&ca.path("open"), 0o666);
    let open = ca.path("open").display().to_string();
    for args in [
        vec![ca.set("tls.certificate", "server"), ca.set("tls.key", "open")],
        vec![ca.set("tls.client_ca", "open")],
        vec![ca.set("jwt.keys", "open"), "--set=jwt.issuer=a".into(), "--set=jwt.audience=b".into()],
        vec![ca.set("audit.file", "open")],
        vec![
            ca.set("cluster.secret_file", "open"),
            "--set=advertise=127.0.0.1:1".into(),
            "--set=cluster.peers=[127.0.0.1:1,127.0.0.1:2,127.0.0.1:3]".into(),
        ],
    ] {
        let output = Setup::new().args(&args.iter().map(String::as_str).collect::<Vec<_>>()).run().await;
        assert_eq!(output.code, Some(1), "{args:?}");
        assert!(output.stderr.contains(&format!("chmod go-w {open}")), "{args:?}: {}", output.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_writes_private_files_and_follows_no_planted_link() {
    let mut server = Server::start().await;
    let directory = tempfile::tempdir().unwrap();
    let [victim, backup, secret] = ["victim", "backup", "secret"].map(|name| directory.path().join(name));
    fs::write(&victim, "intact").unwrap();
    symlink(&victim, directory.path().join("backup.partial")).unwrap();
    server.run(&["backup", backup.to_str().unwrap()]).await.ok();

    let redirected = fs::File::create(&secret).unwrap();
    chmod(&secret, 0o644);
    let mut create = bbq();
    create.arg("--profile").arg(server.profile_path()).args(["token", "create", "a", "--grant", "consume"]);
    assert!(create.stdout(redirected).stderr(std::process::Stdio::null()).status().await.unwrap().success());

    server.stop().await;
    let request = server.data().join("admin-token.request");
    let lock = server.data().join("LOCK");
    symlink(&victim, &request).unwrap();
    Cli::new(&["token", "recover", server.data().to_str().unwrap()]).run().await.ok();
    fs::remove_file(&lock).unwrap();
    symlink(&victim, &lock).unwrap();
    Cli::new(&["check", server.data().to_str().unwrap()]).run().await.error_line();

    assert_eq!(fs::read_to_string(&victim).unwrap(), "intact");
    for file in [backup, secret, request] {
        assert_eq!(fs::symlink_metadata(&file).unwrap().permissions().mode() & 0o777, 0o600, "{file:?}");
    }
}
