//! Authentication and authorization, over both transports.

use std::time::Duration;

use bbq_client::proto::{self, Grant, Permission, QueueSettings};
use bbq_client::{Client, Error, Message, Nack, PageRequest, Transport};
use bbq_harness::{Server, within};

const TRANSPORTS: [Transport; 2] = [Transport::Http3, Transport::Http2];

async fn connect(server: &Server, token: Option<&str>, transport: Transport) -> Client {
    let profile = server.profile_of(token, transport);
    within("connecting", Client::connect(profile)).await.expect("connecting needs no token")
}

fn grant(permission: Permission, queues: &str) -> Grant {
    Grant { permission: permission.into(), queue_pattern: queues.to_owned() }
}

/// Creates a token and returns its id and secret.
async fn token(server: &Server, grants: Vec<Grant>) -> (String, String) {
    let (token, secret) = server.client().await.create_token("t", grants, None).await.unwrap();
    (token.id, secret)
}

/// Subscribes and returns whether the server accepted. Over HTTP/3 an error arrives after the headers, so
/// this waits for either the error or a registered consumer.
async fn try_subscribe(admin: &Client, client: &Client, queue: &str) -> Result<(), Error> {
    let mut subscription = within("a subscription's headers", client.subscribe(queue).start()).await?;
    let registered = bbq_harness::eventually("the subscription is accepted or rejected", async || {
        let stats = admin.get_queue(queue).await.ok()?.stats?;
        (stats.consumers > 0).then_some(())
    });
    let outcome = tokio::select! {
        first = subscription.next() => first.transpose().map(drop),
        () = registered => Ok(()),
    };
    subscription.close().await;
    bbq_harness::eventually("the subscription has ended", async || {
        let stats = admin.get_queue(queue).await.ok().and_then(|queue| queue.stats);
        stats.is_none_or(|stats| stats.consumers == 0).then_some(())
    })
    .await;
    outcome
}

async fn try_watch(client: &Client, queue: &str) -> Result<(), Error> {
    let request = proto::WatchStatsRequest { queue: queue.to_owned(), ..Default::default() };
    bbq_harness::within("a report", async { client.watch_stats(request).await?.next().await }).await.map(drop)
}

async fn try_redrive(client: &Client, queue: &str) -> Result<(), Error> {
    let request = proto::RedriveMessagesRequest { queue: queue.to_owned(), ..Default::default() };
    bbq_harness::within("a redrive", client.redrive_messages(request)).await.map(drop)
}

fn mask() -> Vec<String> {
    vec!["max_attempts".to_owned()]
}

/// Makes each kind of call and returns the outcomes by method name.
async fn every_call(admin: &Client, client: &Client, queue: &str) -> Vec<(&'static str, Result<(), Error>)> {
    let receipts = ["1.1.1.1"];
    let page = PageRequest::default;
    let subscribed = try_subscribe(admin, client, queue).await;
    vec![
        ("Publish", client.publish(queue, Message::new("x")).await.map(drop)),
        ("Subscribe", subscribed),
        ("Receive", client.receive(queue, 1, Duration::ZERO, None).await.map(drop)),
        ("Ack", client.ack(queue, &receipts).await.map(drop)),
        ("Nack", client.nack(queue, &receipts, &Nack::new()).await.map(drop)),
        ("Extend", client.extend(queue, &receipts, None).await.map(drop)),
        ("GetQueue", client.get_queue(queue).await.map(drop)),
        ("WatchStats", try_watch(client, queue).await),
        ("PeekMessages", client.peek(queue, proto::MessageState::Unspecified, page()).await.map(drop)),
        ("ListLeases", client.leases(queue, page()).await.map(drop)),
        ("PurgeQueue", client.purge_queue(queue).await.map(drop)),
        ("CreateQueue", client.create_queue(queue, QueueSettings::default()).await.map(drop)),
        ("UpdateQueue", client.update_queue(queue, QueueSettings::default(), mask()).await.map(drop)),
        ("RedriveMessages", try_redrive(client, queue).await),
        ("Backup", async { client.backup().await?.next().await }.await.map(drop)),
        ("ListTokens", client.list_tokens(page()).await.map(drop)),
        ("CreateToken", client.create_token("x", vec![grant(Permission::Publish, "")], None).await.map(drop)),
        ("RevokeToken", client.revoke_token("nobody").await.map(drop)),
    ]
}

/// Returns the names of the allowed calls. Asserts that the others failed with `PERMISSION_MISSING`.
fn allowed(calls: Vec<(&'static str, Result<(), Error>)>) -> Vec<&'static str> {
    let mut names = Vec::new();
    for (name, outcome) in calls {
        match outcome {
            Err(Error::PermissionDenied(status)) => {
                assert_eq!(status.reason.as_deref(), Some("PERMISSION_MISSING"), "{name}");
                assert!(
                    status.message.contains("token t lacks the permission"),
                    "{name}: {}",
                    status.message
                );
            }
            Ok(()) | Err(Error::NotFound(_)) => names.push(name),
            Err(other) => panic!("{name}: {other:?}"),
        }
    }
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_valid_token_nothing_is_allowed() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let good = server.profile().token.unwrap();
    let (id, rest) = good.split_at(good.len() - 4);
    let altered = format!("{id}{}", rest.chars().rev().collect::<String>());
    let truncated = &good[..good.len() - 1];
    for transport in TRANSPORTS {
        for (bad, reason) in [
            (None, "NO_TOKEN"),
            (Some("nonsense"), "BAD_TOKEN"),
            (Some(altered.as_str()), "BAD_TOKEN"),
            (Some(truncated), "BAD_TOKEN"),
        ] {
            let client = connect(&server, bad, transport).await;
            for (name, outcome) in every_call(&admin, &client, "q").await {
                let error = outcome.expect_err(name);
                assert!(matches!(error, Error::Unauthenticated(_)), "{transport:?} {name}: {error:?}");
                assert_eq!(error.reason(), Some(reason), "{transport:?} {name}: {error:?}");
                assert!(error.to_string().contains("bbq token create"), "{error}");
            }
            // The error does not even reveal whether a queue exists.
            let listed = client.list_queues("", PageRequest::default()).await.map(drop);
            let missing = client.get_queue("missing").await.map(drop);
            for outcome in [listed, missing] {
                assert!(matches!(outcome, Err(Error::Unauthenticated(_))), "{outcome:?}");
            }
        }
    }
    let stats = admin.get_queue("q").await.unwrap().stats.unwrap();
    assert_eq!((stats.ready, stats.consumers), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_permission_covers_its_calls_on_its_queues_and_nothing_else() {
    let server = Server::start().await;
    let admin = server.client().await;
    for queue in ["team/a", "team/b", "other"] {
        admin.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    let consume = ["Subscribe", "Receive", "Ack", "Nack", "Extend", "GetQueue", "WatchStats"];
    let manage = [
        &["Publish"][..],
        &consume,
        &["PeekMessages", "ListLeases", "PurgeQueue", "CreateQueue", "UpdateQueue", "RedriveMessages"],
    ]
    .concat();
    for transport in TRANSPORTS {
        for (permission, calls) in [
            (Permission::Publish, &["Publish", "GetQueue", "WatchStats"][..]),
            (Permission::Consume, &consume),
            (Permission::Manage, &manage),
        ] {
            for (pattern, inside, outside) in
                [("team/a", "team/a", "team/b"), ("team/*", "team/b", "other"), ("team/*", "team/a", "tea")]
            {
                let (_, secret) = token(&server, vec![grant(permission, pattern)]).await;
                let client = connect(&server, Some(&secret), transport).await;
                let what = format!("{transport:?} {permission:?} {pattern}");
                assert_eq!(allowed(every_call(&admin, &client, inside).await), calls, "{what} on {inside}");
                assert_eq!(
                    allowed(every_call(&admin, &client, outside).await),
                    [""; 0],
                    "{what} on {outside}"
                );
            }
        }
        // With two grants, each applies only to its own queues.
        let grants = vec![grant(Permission::Publish, "team/a"), grant(Permission::Consume, "team/b")];
        let (_, secret) = token(&server, grants).await;
        let client = connect(&server, Some(&secret), transport).await;
        assert_eq!(
            allowed(every_call(&admin, &client, "team/a").await),
            ["Publish", "GetQueue", "WatchStats"]
        );
        assert_eq!(allowed(every_call(&admin, &client, "team/b").await), consume);
        let listed = client.all_queues("").await.unwrap();
        assert_eq!(listed.iter().map(|queue| queue.name.as_str()).collect::<Vec<_>>(), ["team/a", "team/b"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_stops_working_immediately() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    for transport in TRANSPORTS {
        let (id, secret) = token(&server, vec![grant(Permission::Manage, "")]).await;
        let client = connect(&server, Some(&secret), transport).await;
        client.publish("q", "before").await.unwrap();
        admin.revoke_token(&id).await.unwrap();
        // On the existing connection and on a new one.
        for client in [client, connect(&server, Some(&secret), transport).await] {
            let error = client.publish("q", "after").await.unwrap_err();
            assert!(matches!(&error, Error::Unauthenticated(_)), "{transport:?}: {error:?}");
        }
    }
    assert_eq!(admin.get_queue("q").await.unwrap().stats.unwrap().ready, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_token_ends_its_streams_and_requeues_their_messages() {
    let server = Server::start().await;
    let admin = server.client().await;
    for queue in ["q", "other"] {
        admin.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    for transport in TRANSPORTS {
        let (id, old) = token(&server, vec![grant(Permission::Consume, "")]).await;
        // A second token with the same name, as after a rotation.
        let (_, new) = token(&server, vec![grant(Permission::Consume, "")]).await;
        let revoked_client = connect(&server, Some(&old), transport).await;
        let mut stream = within("a subscription", revoked_client.subscribe("q").start()).await.unwrap();
        let waiting =
            tokio::spawn(
                async move { revoked_client.receive("other", 1, Duration::from_secs(60), None).await },
            );
        let good = connect(&server, Some(&new), transport).await;
        let mut rotated = within("a subscription", good.subscribe("other").start()).await.unwrap();
        admin.publish("q", "x").await.unwrap();
        within("a message", stream.next()).await.unwrap().unwrap();
        admin.revoke_token(&id).await.unwrap();
        let error = within("the end of the stream", stream.next()).await.unwrap().unwrap_err();
        assert!(matches!(&error, Error::Unauthenticated(_)), "{transport:?}: {error:?}");
        assert!(error.to_string().contains("token t was revoked"), "{error}");
        let error = within("the end of a Receive", waiting).await.unwrap().unwrap_err();
        assert!(matches!(&error, Error::Unauthenticated(_)), "{transport:?}: {error:?}");
        server.until_counts("q", 1, 0).await;
        admin.publish("other", "y").await.unwrap();
        within("the other token's message", rotated.next()).await.unwrap().unwrap().ack().await.unwrap();
        admin.purge_queue("q").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_stream_ends_when_its_token_expires() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let grants = vec![grant(Permission::Consume, "")];
    let (_, secret) = admin.create_token("short", grants, Some(Duration::from_secs(3))).await.unwrap();
    let client = connect(&server, Some(&secret), Transport::Http3).await;
    let mut stream = within("a subscription", client.subscribe("q").start()).await.unwrap();
    let error = within("the end of the stream", stream.next()).await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::Unauthenticated(_)) && error.to_string().contains("expired"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_job_while_its_token_is_rotated() {
    let server = Server::start().await;
    let admin = server.client().await;
    let file = server.data().join("token");
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    admin.publish("q", "a long job").await.unwrap();
    let (id, old) = token(&server, vec![grant(Permission::Consume, "")]).await;
    std::fs::write(&file, &old).unwrap();
    let profile = bbq_client::Profile { token: None, token_file: Some(file.clone()), ..server.profile() };
    let mut stream = Client::connect(profile).await.unwrap().subscribe("q").start().await.unwrap();
    let long = within("the long job", stream.next()).await.unwrap().unwrap();

    let mut stale_stream =
        connect(&server, Some(&old), Transport::Http2).await.subscribe("q").start().await.unwrap();
    std::fs::write(&file, server.run(&["token", "rotate", &id, "--overlap=6s"]).await.ok()).unwrap();
    let error = within("the end of the overlap", stale_stream.next()).await.unwrap().unwrap_err();
    assert_eq!(error.reason(), Some("BAD_TOKEN"));
    let next = admin.publish("q", "the next one").await.unwrap().sequence;
    assert_eq!(within("the next job", stream.next()).await.unwrap().unwrap().sequence(), next);
    long.ack().await.unwrap();
    let shown =
        server.cli(&["token", "list"]).env("BBQ_TOKEN_FILE", file.to_str().unwrap()).run().await.error_line();
    assert!(shown.contains("token t lacks"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn token_ttl_is_capped_and_last_use_survives_a_restart() {
    let mut server = Server::start_with(&["--set=auth.token_ttl_max_ms=3600000"]).await;
    let error = server.run(&["token", "create", "t", "--grant=publish", "--ttl=2h"]).await.error_line();
    assert!(error.contains("the limit is 1h (auth.token_ttl_max_ms)"), "{error}");
    let (used, secret) = token(&server, vec![grant(Permission::Publish, "")]).await;
    token(&server, vec![grant(Permission::Publish, "")]).await;
    connect(&server, Some(&secret), Transport::Http2).await.all_queues("").await.unwrap();
    assert!(server.stop().await.success());
    let server = server.restart().await;
    for token in server.client().await.all_tokens().await.unwrap().iter().filter(|token| token.name == "t") {
        assert_eq!(token.expires_at.unwrap().seconds - token.created_at.unwrap().seconds, 3600);
        assert_eq!(token.last_used_at.is_some(), token.id == used);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_their_revocation_survive_a_kill() {
    let mut server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let (revoked, old) = token(&server, vec![grant(Permission::Publish, "q")]).await;
    let (_, good) = token(&server, vec![grant(Permission::Publish, "q")]).await;
    admin.revoke_token(&revoked).await.unwrap();
    server.kill().await;
    let server = server.restart().await;
    connect(&server, Some(&good), Transport::Http3).await.publish("q", "x").await.unwrap();
    let error = connect(&server, Some(&old), Transport::Http3).await.publish("q", "x").await.unwrap_err();
    assert!(matches!(&error, Error::Unauthenticated(_)), "{error:?}");
    server.client().await.get_queue("q").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_names_the_missing_permission() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let (_, secret) = token(&server, vec![grant(Permission::Consume, "q")]).await;
    let path = server.data().join("consumer.toml");
    server.profile_of(Some(&secret), Transport::Auto).save(&path).unwrap();
    let error = bbq_harness::Cli::new(&["publish", "q", "x"]).profile(&path).run().await.error_line();
    assert!(error.contains("lacks the permission publish in all its grants"), "{error}");
    server.profile_of(Some("wrong"), Transport::Auto).save(&path).unwrap();
    let error = bbq_harness::Cli::new(&["publish", "q", "x"]).profile(&path).run().await.error_line();
    assert!(error.contains("unknown, expired or revoked") && error.contains("bbq token create"), "{error}");
}

/// Creates `jobs` with one dead letter.
async fn create_jobs_with_a_dead_letter(admin: &Client) {
    admin.create_queue("jobs", QueueSettings::default()).await.unwrap();
    admin.publish("jobs", "secret").await.unwrap();
    let held = admin.receive("jobs", 1, Duration::from_secs(30), None).await.unwrap();
    admin.nack("jobs", &[held[0].receipt()], &Nack::dead_letter("")).await.unwrap();
}

/// Whether a token that manages `pattern` can use `jobs.dead`. Asserts that all calls and listings agree.
async fn reaches_dead_letter_queue(server: &Server, admin: &Client, pattern: &str) -> bool {
    let (_, secret) = token(server, vec![grant(Permission::Manage, pattern)]).await;
    let client = connect(server, Some(&secret), Transport::Http2).await;
    let mut calls = every_call(admin, &client, "jobs.dead").await;
    calls.retain(|(name, _)| !["Backup", "ListTokens", "CreateToken", "RevokeToken"].contains(name));
    // The server's queue has other settings, and only a caller with a permission may learn that.
    calls.retain(|(_, outcome)| outcome.as_ref().err().and_then(Error::reason) != Some("QUEUE_EXISTS"));
    calls.push(("ExplainDelivery", client.explain_delivery("jobs.dead", 0).await.map(drop)));
    let count = calls.len();
    let allowed = allowed(calls);
    assert!(allowed.is_empty() || allowed.len() == count, "{pattern} allows only {allowed:?}");
    let listed = client.list_queues("", PageRequest::default()).await.unwrap().items;
    let mut reports = client.watch_stats(proto::WatchStatsRequest::default()).await.unwrap();
    let watched = within("a report", reports.next()).await.unwrap().unwrap().queues;
    assert_eq!(listed.iter().any(|queue| queue.name == "jobs.dead"), !allowed.is_empty(), "{pattern}");
    assert_eq!(watched.iter().any(|report| report.queue == "jobs.dead"), !allowed.is_empty(), "{pattern}");
    !allowed.is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_for_a_queue_cover_its_dead_letter_queue_only_if_the_server_created_it() {
    let server = Server::start().await;
    let admin = server.client().await;
    create_jobs_with_a_dead_letter(&admin).await;
    bbq_harness::eventually("the queue exists", async || admin.get_queue("jobs.dead").await.ok()).await;
    let expected = [
        // (pattern, covers the server's queue, covers a user's queue)
        ("jobs", true, false),
        ("jobs*", true, true),
        ("jobs.dead", true, true),
        ("jobs.*", false, true),
        ("other", false, false),
    ];
    for (pattern, is_covered, _) in expected {
        assert_eq!(reaches_dead_letter_queue(&server, &admin, pattern).await, is_covered, "{pattern}");
    }
    admin.delete_queue("jobs.dead").await.unwrap();
    admin.create_queue("jobs.dead", QueueSettings::default()).await.unwrap();
    for (pattern, _, is_covered) in expected {
        assert_eq!(reaches_dead_letter_queue(&server, &admin, pattern).await, is_covered, "{pattern}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_for_a_queue_neither_create_nor_name_a_missing_dead_letter_queue() {
    let server = Server::start().await;
    let (_, secret) = token(&server, vec![grant(Permission::Manage, "jobs")]).await;
    let client = connect(&server, Some(&secret), Transport::Http2).await;
    let named = QueueSettings { dead_letter_queue: "jobs.dead".to_owned(), ..QueueSettings::default() };
    let calls = vec![
        ("create", client.create_queue("jobs.dead", QueueSettings::default()).await.map(drop)),
        ("name", client.create_queue("jobs", named).await.map(drop)),
    ];
    assert_eq!(allowed(calls), [""; 0]);
    assert!(matches!(client.get_queue("jobs.dead").await, Err(Error::NotFound(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_grants_that_would_cover_a_default_dead_letter_queue_have_it_created() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("jobs", QueueSettings::default()).await.unwrap();
    for (pattern, is_covered) in [("jobs.*", false), ("other", false), ("jobs", true)] {
        let (_, secret) = token(&server, vec![grant(Permission::Consume, pattern)]).await;
        let client = connect(&server, Some(&secret), Transport::Http2).await;
        assert_eq!(
            client.receive("jobs.dead", 1, Duration::ZERO, None).await.is_ok(),
            is_covered,
            "{pattern}"
        );
        assert_eq!(admin.get_queue("jobs.dead").await.is_ok(), is_covered, "{pattern}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_grants_for_a_dead_letter_queue_hold_through_a_follower() {
    let leader = bbq_harness::Setup::new().admitting().start().await;
    let follower = bbq_harness::Setup::new().joining(&leader).start().await;
    let admin = leader.client().await;
    create_jobs_with_a_dead_letter(&admin).await;
    bbq_harness::eventually("the queue exists", async || admin.get_queue("jobs.dead").await.ok()).await;
    for (pattern, is_covered) in [("jobs", true), ("jobs.*", false)] {
        let (_, secret) = token(&leader, vec![grant(Permission::Consume, pattern)]).await;
        let url = format!("https://{}", follower.address);
        let profile = bbq_client::Profile { url, ..leader.profile_of(Some(&secret), Transport::Http2) };
        let client = Client::connect(profile).await.unwrap();
        let outcome = bbq_harness::eventually("the follower knows the token", async || {
            let outcome = client.get_queue("jobs.dead").await;
            matches!(outcome, Ok(_) | Err(Error::PermissionDenied(_))).then_some(outcome)
        });
        assert_eq!(outcome.await.is_ok(), is_covered, "{pattern}");
    }
}
