//! Tokens as part of the state: concurrent changes, a lost admin token, and restoring a backup.

use std::path::Path;

use bbq_client::proto::{Grant, Permission};
use bbq_client::{Client, Error, Transport};
use bbq_harness::{Cli, Server, Setup, eventually};
use bbq_os::files;

/// Creates an admin token and returns its id and secret.
async fn create_admin(server: &Server, name: &str) -> (String, String) {
    let grant = Grant { permission: Permission::Admin.into(), queue_pattern: String::new() };
    let (token, secret) = server.client().await.create_token(name, vec![grant], None).await.unwrap();
    (token.id, secret)
}

fn client_with(server: &Server, secret: &str) -> Client {
    Client::connect_lazily(&server.profile_of(Some(secret), Transport::Http2)).unwrap()
}

async fn is_accepted(server: &Server, secret: &str) -> bool {
    match client_with(server, secret).all_tokens().await {
        Ok(_) => true,
        Err(Error::Unauthenticated(_)) => false,
        Err(error) => panic!("{error:?}"),
    }
}

/// The names of all tokens, as the profile's token lists them.
async fn names(server: &Server) -> Vec<String> {
    let tokens = server.client().await.all_tokens().await.unwrap();
    let mut names: Vec<_> = tokens.into_iter().map(|token| token.name).collect();
    names.sort_unstable();
    names
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test]
async fn an_admin_grant_that_looks_limited_is_refused() {
    let server = Server::start().await;
    for grant in ["admin:shop/*", "admin:jobs"] {
        let error = server.run(&["token", "create", "shop", "--grant", grant]).await.error_line();
        assert!(error.contains("cannot be limited to queues"), "{error}");
    }
    assert_eq!(names(&server).await, ["admin"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_revocations_leave_one_admin_token() {
    let server = Server::start().await;
    let mut secrets = vec![server.profile().token.unwrap()];
    for _ in 0..7 {
        secrets.push(create_admin(&server, "ops").await.1);
    }
    let clients: Vec<_> = secrets.iter().map(|secret| client_with(&server, secret)).collect();
    for client in &clients {
        client.all_tokens().await.unwrap();
    }
    // Each token revokes itself. A secret is `bbq_<id>_<random>`.
    let revocations =
        clients.iter().zip(&secrets).map(|(client, secret)| client.revoke_token(&secret[4..16]));
    let results = futures_util::future::join_all(revocations).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 1, "{results:?}");
    for (secret, result) in secrets.iter().zip(&results) {
        assert_eq!(is_accepted(&server, secret).await, result.is_err(), "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_admin_token_is_replaced_once_per_request_and_the_other_tokens_stay() {
    let mut server = Server::start().await;
    let (_, other) = create_admin(&server, "other").await;
    let data = server.data();
    assert!(server.stop().await.success());
    std::fs::remove_file(server.profile_path()).unwrap();
    let error = Cli::new(&["token", "recover", text(&data.join("journal"))]).run().await.error_line();
    assert!(error.contains("is not a data directory"), "{error}");
    Cli::new(&["token", "recover", text(&data)]).run().await.ok();

    let mut server = server.restart().await;
    assert_eq!(names(&server).await, ["admin", "admin", "other"]);
    server.kill().await;
    let server = server.restart().await;
    assert_eq!(names(&server).await, ["admin", "admin", "other"]);
    assert!(is_accepted(&server, &other).await);

    let before = server.profile().token;
    Cli::new(&["token", "recover", text(&data)]).run().await.ok();
    server.process.stderr.contains("created an admin token").await;
    assert_ne!(server.profile().token, before, "a running server answers too");
    assert_eq!(names(&server).await, ["admin", "admin", "admin", "other"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_brings_back_a_revoked_token_only_if_asked_to_and_says_so() {
    let server = Server::start().await;
    let (id, secret) = create_admin(&server, "leaked").await;
    let directory = tempfile::tempdir().unwrap();
    let [file, plain, kept] = ["backup", "plain", "kept"].map(|name| directory.path().join(name));
    server.run(&["backup", text(&file)]).await.ok();
    server.run(&["token", "revoke", &id]).await.ok();
    let bytes = std::fs::read(&file).unwrap();
    let holds = |text: &str| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
    assert!(holds("leaked") && !holds(&secret[17..]), "a backup holds the token, but not its secret");

    let output = Cli::new(&["restore", text(&file), "--data-dir", text(&plain)]).run().await;
    assert!(output.stderr.contains("no tokens were restored"), "{output:?}");
    Cli::new(&["check", text(&plain)]).run().await.ok();
    let restored = Setup::at(&plain).start().await;
    assert_eq!(names(&restored).await, ["admin"]);
    assert!(!is_accepted(&restored, &secret).await);
    assert!(!is_accepted(&restored, &server.profile().token.unwrap()).await);

    let output = Cli::new(&["restore", text(&file), "--data-dir", text(&kept), "--keep-tokens"]).run().await;
    assert!(output.stderr.contains("revoked after the backup are valid again"), "{output:?}");
    Cli::new(&["check", text(&kept)]).run().await.ok();
    let restored = Setup::at(&kept).start().await;
    assert_eq!(names(&restored).await, ["admin", "admin", "leaked"]);
    assert!(is_accepted(&restored, &secret).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_tokens_do_not_return_from_their_files_after_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let secrets = ["a", "b"].map(|digit| format!("bbq_{}_{}", digit.repeat(12), digit.repeat(43)));
    for (name, secret) in ["admin", "app"].into_iter().zip(&secrets) {
        files::replace(&path(name), secret.as_bytes(), files::PRIVATE_MODE).unwrap();
    }
    let setup = |name: &str| {
        Setup::at(&path(name))
            .env("BBQ_AUTH__ADMIN_TOKEN_FILE", text(&path("admin")))
            .env("BBQ_AUTH__APP_TOKEN_FILE", text(&path("app")))
    };
    let server = setup("original").start().await;
    let (_, successor) = create_admin(&server, "successor").await;
    let profile = server.profile_path();
    let text_of_profile = std::fs::read_to_string(&profile).unwrap().replace(&secrets[0], &successor);
    files::replace(&profile, text_of_profile.as_bytes(), files::PRIVATE_MODE).unwrap();
    for secret in &secrets {
        client_with(&server, &successor).revoke_token(&secret[4..16]).await.unwrap();
    }
    let file = path("backup");
    server.run(&["backup", text(&file)]).await.ok();

    // A directory that exists is filled, and not replaced.
    std::fs::create_dir(path("existing")).unwrap();
    let restores: [(&str, &[&str]); 3] = [("new", &[]), ("existing", &[]), ("kept", &["--keep-tokens"])];
    for (name, flags) in restores {
        Cli::new(&["restore", text(&file), "--data-dir", text(&path(name))]).args(flags).run().await.ok();
        let restored = setup(name).start().await;
        assert!(is_accepted(&restored, &restored.profile().token.unwrap()).await, "{name}");
        for secret in &secrets {
            assert!(!is_accepted(&restored, secret).await, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_the_checkpoint_lacks_is_damage() {
    let mut server = Server::start().await;
    let (id, _) = create_admin(&server, "other").await;
    assert!(server.stop().await.success());
    let data = server.data();
    let state = sled::Config::new().path(data.join("state")).segment_size(8 << 20).open().unwrap();
    assert!(state.open_tree("opaque_rows").unwrap().remove(format!("\0{id}").as_bytes()).unwrap().is_some());
    state.flush().unwrap();
    drop(state);
    // sled releases its lock in the background.
    let is_unlocked = || std::fs::File::open(data.join("state/db")).unwrap().try_lock().ok();
    eventually("sled has closed", async || is_unlocked()).await;
    let output = Cli::new(&["check", text(&data)]).run().await;
    assert!(output.code == Some(1) && output.stdout.contains("checksum mismatch"), "{output:?}");
    let error = server.restart_setup().run().await.error_line();
    assert!(error.contains("checksum mismatch"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_server_cannot_join_a_cluster_even_without_its_profile() {
    let (first, mut second) = tokio::join!(Setup::new().admitting().start(), Server::start());
    assert!(second.stop().await.success());
    std::fs::remove_file(second.profile_path()).unwrap();
    let error = second.restart_setup().joining(&first).run().await.error_line();
    assert!(error.contains("holds the data of a standalone server"), "{error}");
}
