//! User errors: each gives the right exit code and one line that names the problem, the limit and the remedy,
//! and none harms existing data.

use std::time::Duration;

use bbq_client::proto::{self, publish_request::Target};
use bbq_client::{Error, Nack, Profile, ReceiptFailure, Transport};
use bbq_harness::command::Cli;
use bbq_harness::raw::{Raw, expect_status};
use bbq_harness::{Server, eventually};
use tonic::Code;

/// A server with a queue that holds one message.
async fn server_with_message() -> Server {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    server.run(&["publish", "q", "first"]).await.ok();
    server
}

/// Asserts that the queue still holds only its original message.
async fn assert_unchanged(server: &Server) {
    let messages = server.run(&["peek", "q", "--json"]).await.json();
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert_eq!((&messages[0]["body"], &messages[0]["sequence"]), (&"first".into(), &1.into()));
}

#[track_caller]
fn assert_mentions(error: &str, words: &[&str]) {
    for word in words {
        assert!(error.contains(word), "{word:?} is not in: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_queue_is_named_by_every_command() {
    let server = server_with_message().await;
    for command in [
        &["publish", "nope", "x"][..],
        &["publish", "nope", "x", "--count", "2"],
        &["subscribe", "nope"],
        &["subscribe", "nope", "--count", "1"],
        &["receive", "nope"],
        &["ack", "nope", "1.1.1.1"],
        &["nack", "nope", "1.1.1.1"],
        &["extend", "nope", "1.1.1.1"],
        &["peek", "nope"],
        &["leases", "nope"],
        &["queue", "show", "nope"],
        &["queue", "delete", "nope"],
        &["queue", "purge", "nope"],
    ] {
        assert_mentions(&server.run(command).await.error_line(), &["nope", "queue create"]);
    }
    assert_unchanged(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_name_is_reported_with_the_reason() {
    let server = server_with_message().await;
    let long = "x".repeat(129);
    for (name, words) in [
        ("a b", &["\"a b\"", "' '", "letters"][..]),
        ("a/b/c", &["\"a/b/c\"", "'/'", "namespace"]),
        ("ä", &["'ä'", "letters"]),
        ("", &["empty"]),
        (&long, &["129", "128"]),
    ] {
        assert_mentions(&server.run(&["queue", "create", name]).await.error_line(), words);
        assert_mentions(&server.run(&["publish", name, "x"]).await.error_line(), words);
    }
    assert_unchanged(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_over_the_limit_is_refused_with_the_limit() {
    let server = server_with_message().await;
    let body = vec![b'x'; 5 << 20];
    for transport in [&[][..], &["--http2"]] {
        let words = [&["publish", "q"], transport].concat();
        let error = server.cli(&words).stdin(body.clone()).run().await.error_line();
        assert_mentions(&error, &["5242880", "4096000", "limits.message_bytes"]);
    }
    for transport in [Transport::Http3, Transport::Http2] {
        let client = server.client_over(transport).await;
        let error = client.publish("q", body.clone()).await.unwrap_err();
        assert!(matches!(&error, Error::ResourceExhausted(_)), "{error:?}");
        assert_eq!(error.reason(), Some("LIMIT_EXCEEDED"));
        // A message exactly at the limit is accepted.
        let sequence = client.publish("q", vec![b'x'; 4000 << 10]).await.unwrap().sequence;
        let mut taken = client.receive("q", 1, Duration::ZERO, None).await.unwrap();
        taken.extend(client.receive("q", 1, Duration::ZERO, None).await.unwrap());
        for delivery in taken {
            let large = delivery.sequence() == sequence;
            assert_eq!(large, delivery.body().len() == 4000 << 10);
            if large { delivery.ack().await.unwrap() } else { delivery.nack().await.unwrap() }
        }
    }
    assert_unchanged(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_limit_that_the_budget_has_lowered_names_memory() {
    let server = Server::start_with(&["--set", "memory=128MiB"]).await;
    let mut raw = Raw::connect(&server).await;
    let messages = vec![proto::Message { body: vec![0; 9 << 20].into(), ..Default::default() }];
    let target = Some(Target::Queue("q".to_owned()));
    let outcome = raw.queues.publish(proto::PublishRequest { target, messages, ..Default::default() }).await;
    let (_, _, _, message) = expect_status(outcome);
    assert_mentions(&message, &["8388608", "raise the server's `memory`"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_over_the_limit_is_refused_with_the_limit() {
    let server = server_with_message().await;
    let near_limit = || bbq_client::Message::new(vec![b'x'; (4000 << 10) - 100]);
    for transport in [Transport::Http3, Transport::Http2] {
        let client = server.client_over(transport).await;
        let error = client.publish_all("q", (0..5).map(|_| near_limit()).collect()).await.unwrap_err();
        assert!(matches!(&error, Error::ResourceExhausted(_)), "{transport:?}: {error:?}");
        assert_mentions(&error.to_string(), &["16777216", "limits.request_bytes", "split it"]);
        assert_eq!(error.reason(), Some("REQUEST_TOO_LARGE"));
    }
    let mut raw = Raw::connect(&server).await;
    let messages = vec![proto::Message { body: vec![0; 17 << 20].into(), ..Default::default() }];
    let target = Some(Target::Queue("q".to_owned()));
    let outcome = raw.queues.publish(proto::PublishRequest { target, messages, ..Default::default() }).await;
    let (code, reason, _, message) = expect_status(outcome);
    assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "REQUEST_TOO_LARGE"), "{message}");
    assert_unchanged(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_follow_the_configuration() {
    let server =
        Server::start_with(&["--set", "limits.message_bytes=1024", "--set", "limits.batch_items=2"]).await;
    server.run(&["queue", "create", "q"]).await.ok();
    let error = server.cli(&["publish", "q"]).stdin(vec![b'x'; 1025]).run().await.error_line();
    assert_mentions(&error, &["1025", "1024", "limits.message_bytes"]);
    assert_mentions(
        &server.run(&["publish", "q", "a", "b", "c"]).await.error_line(),
        &["3", "2", "limits.batch_items"],
    );
    server.cli(&["publish", "q"]).stdin(vec![b'x'; 1024]).run().await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_rejects_out_of_range_settings() {
    let server = server_with_message().await;
    assert_mentions(
        &server.run(&["queue", "create", "new", "--lease-duration", "500ms"]).await.error_line(),
        &["1s to 12h"],
    );
    assert_mentions(
        &server.run(&["publish", "q", "x", "--ordering-key", "k"]).await.error_line(),
        &["ordering_key", "BY_KEY"],
    );
    assert_mentions(
        &server.run(&["publish", "q", "x", "--delay", "11y"]).await.error_line(),
        &["delay", "10 years"],
    );
    assert_mentions(
        &server.run(&["publish", "q", "x", "--ttl", "0s"]).await.error_line(),
        &["time_to_live", "unset"],
    );
    let late = ["publish", "q", "x", "--ttl", "1s", "--delay", "2s"];
    assert_mentions(&server.run(&late).await.error_line(), &["delay", "2s", "1s"]);
    assert_mentions(
        &server.run(&["publish", "q", "x", "--attr", "bbq-x=1"]).await.error_line(),
        &["bbq-x", "reserved for the server"],
    );
    let error = server.run(&["queue", "create", "new", "--delay", "31d"]).await.error_line();
    assert_mentions(&error, &["settings.delay", "30"]);
    let once = ["queue", "create", "new", "--delivery", "at-most-once", "--max-attempts", "3"];
    assert_mentions(
        &server.run(&once).await.error_line(),
        &["settings.max_attempts", "leave max_attempts unset"],
    );
    assert_mentions(&server.run(&["queue", "show", "new"]).await.error_line(), &["new"]);
    assert_unchanged(&server).await;
}

/// Only the latest attempt's receipt settles a message. Any other gets a specific reason.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_receipt_reports_its_reason() {
    let server = Server::start().await;
    let client = server.client().await;
    for queue in ["q", "other"] {
        client.create_queue(queue, proto::QueueSettings::default()).await.unwrap();
    }
    client.publish("q", "a").await.unwrap();
    client.publish("other", "a").await.unwrap();
    let take = async |queue: &str, lease: Option<Duration>| {
        let taken = client.receive(queue, 1, Duration::from_secs(30), lease).await.unwrap();
        taken[0].receipt().to_owned()
    };
    let reasons =
        |failed: Vec<bbq_client::FailedReceipt>| failed.into_iter().map(|one| one.reason).collect::<Vec<_>>();
    let foreign = take("other", None).await;
    let garbage =
        ["", "x", "1.1.1", "1.1.1.1.1", "01.1.1.1", "1.ffff.1.1", "999.1.1.1", "-1.1.1.1", &"f".repeat(5000)];
    for bad in garbage.iter().copied().chain([foreign.as_str()]) {
        assert_eq!(reasons(client.ack("q", &[bad]).await.unwrap()), [ReceiptFailure::Invalid], "{bad:.20}");
        assert_eq!(reasons(client.nack("q", &[bad], &Nack::new()).await.unwrap()), [ReceiptFailure::Invalid]);
        assert_eq!(reasons(client.extend("q", &[bad], None).await.unwrap()), [ReceiptFailure::Invalid]);
    }

    let first = take("q", None).await;
    assert_eq!(client.nack("q", &[&first], &Nack::new()).await.unwrap(), []);
    let second = take("q", None).await;
    assert_eq!(reasons(client.ack("q", &[&first]).await.unwrap()), [ReceiptFailure::Superseded]);
    assert_eq!(
        reasons(client.nack("q", &[&first], &Nack::new()).await.unwrap()),
        [ReceiptFailure::Superseded]
    );
    assert_eq!(reasons(client.extend("q", &[&first], None).await.unwrap()), [ReceiptFailure::Superseded]);

    // A nack ends the lease for good.
    assert_eq!(client.nack("q", &[&second], &Nack::new()).await.unwrap(), []);
    assert_eq!(reasons(client.extend("q", &[&second], None).await.unwrap()), [ReceiptFailure::Expired]);
    assert_eq!(reasons(client.nack("q", &[&second], &Nack::new()).await.unwrap()), [ReceiptFailure::Expired]);

    let third = take("q", Some(Duration::from_secs(1))).await;
    eventually("the lease expired", async || {
        let stats = client.get_queue("q").await.unwrap().stats.unwrap();
        (stats.leased == 0).then_some(())
    })
    .await;
    // A late call counts if the message was not redelivered, and repeating an ack is harmless.
    assert_eq!(client.extend("q", &[&third], None).await.unwrap(), []);
    assert_eq!(client.ack("q", &[&third]).await.unwrap(), []);
    assert_eq!(client.ack("q", &[&third]).await.unwrap(), []);
    assert_eq!(reasons(client.nack("q", &[&third], &Nack::new()).await.unwrap()), [ReceiptFailure::Gone]);
    assert_eq!(reasons(client.extend("q", &[&third], None).await.unwrap()), [ReceiptFailure::Gone]);
    assert_eq!(client.get_queue("other").await.unwrap().stats.unwrap().leased, 1);

    // An invalid receipt does not prevent the others from being settled.
    let output = server.run(&["ack", "other", "x", &foreign, "--json"]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stdout.contains(&format!("\"receipt\":\"{foreign}\"")) && output.stdout.contains("acked"));
    assert_mentions(&output.stderr, &["error: ", "receipt x", "not a receipt of this queue"]);
    assert_eq!(client.get_queue("other").await.unwrap().stats.unwrap().leased, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_is_invalid_in_a_recreated_queue() {
    let server = server_with_message().await;
    let client = server.client().await;
    let taken = client.receive("q", 1, Duration::ZERO, None).await.unwrap();
    let old = taken[0].receipt().to_owned();
    client.delete_queue("q").await.unwrap();
    client.create_queue("q", proto::QueueSettings::default()).await.unwrap();
    client.publish("q", "first").await.unwrap();
    client.receive("q", 1, Duration::ZERO, None).await.unwrap();
    let failed = client.ack("q", &[&old]).await.unwrap();
    assert_eq!(failed.iter().map(|one| one.reason).collect::<Vec<_>>(), [ReceiptFailure::Invalid]);
    assert_unchanged(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_usage_error_exits_with_2() {
    for words in [
        &[][..],
        &["nonsense"],
        &["publish"],
        &["queue"],
        &["queue", "create"],
        &["queue", "create", "q", "--lease-duration", "soon"],
        &["queue", "create", "q", "--ordering", "random"],
        &["publish", "q", "x", "--attr", "novalue"],
        &["publish", "q", "x", "--lines", "-"],
        &["publish", "q", "x", "--nonsense"],
        &["subscribe", "q", "--no-ack", "--exec", "true"],
        &["subscribe", "q", "--count", "many"],
        &["ack", "q"],
        &["token", "create", "t"],
        &["token", "create", "t", "--grant", "fly"],
        &["serve", "--nonsense"],
    ] {
        let output = Cli::new(words).run().await;
        assert_eq!((output.code, output.stdout.as_str()), (Some(2), ""), "{words:?}: {output:?}");
        assert!(
            output.stderr.contains("Usage:") || output.stderr.contains("--help"),
            "{words:?}: {output:?}"
        );
    }
    for words in [&["help"][..], &["--help"], &["--version"], &["queue", "create", "--help"]] {
        assert!(!Cli::new(words).run().await.ok().is_empty(), "{words:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unusable_profile_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("client.toml");
    let text = path.to_str().unwrap();
    let list = || Cli::new(&["queue", "list"]).current_dir(directory.path());
    assert_mentions(&list().run().await.error_line(), &["bbq-data/client.toml", "bbq serve", "BBQ_PROFILE"]);
    assert_mentions(&list().profile(&path).run().await.error_line(), &[text, "bbq serve"]);
    assert_mentions(&list().env("BBQ_PROFILE", text).run().await.error_line(), &[text, "bbq serve"]);
    for (content, words) in [
        ("url = ", &["line 1"][..]),
        ("", &["url"]),
        ("url = 'https://127.0.0.1:1'\ntokn = 'x'\n", &["line 2", "tokn"]),
        ("url = 'ftp://127.0.0.1'\n", &["ftp", "https"]),
        ("url = 'https://127.0.0.1:1'\nca = 'missing.pem'\n", &["missing.pem", "ca"]),
        ("url = 'http://192.0.2.1:1'\n", &["192.0.2.1"]),
    ] {
        std::fs::write(&path, content).unwrap();
        assert_mentions(&list().profile(&path).run().await.error_line(), words);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_server_is_reported_with_the_remedy() {
    let mut server = server_with_message().await;
    server.stop().await;
    let address = server.address.to_string();
    for transport in [&[][..], &["--http2"]] {
        for command in [&["queue", "list"][..], &["publish", "q", "x"], &["subscribe", "q"]] {
            let error = server.run(&[command, transport].concat()).await.error_line();
            assert_mentions(&error, &["cannot reach", &address, "bbq serve"]);
        }
    }
    assert_unchanged(&server.restart().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tls_mismatch_is_reported() {
    let server = server_with_message().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let right = server.profile_of(server.profile().token.as_deref(), Transport::Http2);
    for (url, words) in [
        (format!("http://{}", server.address), &["https://"][..]),
        (format!("https://{}", server.operations), &["does not speak TLS", "port"]),
    ] {
        Profile { url, ..right.clone() }.save(file.path()).unwrap();
        for command in [&["queue", "list"][..], &["publish", "q", "x"], &["subscribe", "q"]] {
            assert_mentions(&Cli::new(command).profile(file.path()).run().await.error_line(), words);
        }
    }
    assert_unchanged(&server).await;
}
