//! `bbq publish`: standard input as a body, and input that stays open.

use bbq_harness::Server;
use rustix::process::Signal;
use serde_json::Value;

const DESTINATIONS: [&[&str]; 2] = [&["publish", "q"], &["publish", "--topic", "t"]];

/// The FIFO queue `q`, which is bound to the topic `t`.
async fn server_with_topic(settings: &[&str]) -> Server {
    let server = Server::start().await;
    server.cli(&["queue", "create", "q", "--ordering", "fifo"]).args(settings).run().await.ok();
    server.run(&["topic", "create", "t"]).await.ok();
    server.run(&["topic", "bind", "t", "q"]).await.ok();
    server
}

async fn take_bodies(server: &Server) -> Vec<Value> {
    let messages = server.run(&["peek", "q", "--count", "1000", "--json"]).await.json();
    server.run(&["queue", "purge", "q"]).await.ok();
    messages.iter().map(|message| message["body"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hyphen_stands_for_standard_input() {
    let server = server_with_topic(&[]).await;
    for publish in DESTINATIONS {
        for (args, input, expected) in [
            (&["-"][..], "x\n", &["x\n"][..]),
            (&["a", "-", "b"], "x", &["a", "x", "b"]),
            (&["-", "--count", "2"], "x", &["x", "x"]),
            (&["-"], "-", &["-"]),
        ] {
            server.cli(publish).args(args).stdin(input).run().await.ok();
            assert_eq!(take_bodies(&server).await, expected, "{publish:?} {args:?}");
        }
        let twice = server.cli(publish).args(&["-", "-"]).stdin("x").run().await;
        assert!(twice.code == Some(2) && twice.stderr.contains("give - only once"), "{twice:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_are_stored_while_the_input_is_open_and_a_signal_says_how_many() {
    let server = server_with_topic(&[]).await;
    let lines: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    for publish in DESTINATIONS {
        let mut import = server.cli(publish).args(&["--lines", "-"]).spawn();
        import.write(format!("{}\nhalf a li", lines.join("\n")).as_bytes()).await;
        server.until_counts("q", 100, 0).await;
        import.signal(Signal::TERM);
        assert_eq!(import.wait().await.code(), Some(1));
        assert_eq!(
            import.stderr.text(),
            "error: interrupted; 100 messages were published before this error\n"
        );
        assert_eq!(take_bodies(&server).await, lines);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_stops_at_the_first_refused_line_and_says_where_to_resume() {
    let server = server_with_topic(&["--max-messages", "2"]).await;
    for publish in DESTINATIONS {
        let error =
            server.cli(publish).args(&["--lines", "-"]).stdin("a\nb\nc\nd\n").run().await.error_line();
        assert!(error.starts_with("message 3: ") && error.contains(": 2 stored, "), "{error}");
        assert_eq!(take_bodies(&server).await, ["a", "b"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_takes_its_body_from_standard_input() {
    let server = Server::start().await;
    server.run(&["queue", "create", "q"]).await.ok();
    let create = ["schedule", "create", "s", "--cron", "0 3 1 1 *", "--queue", "q", "--body", "-"];
    server.cli(&create).stdin("piped").run().await.ok();
    server.run(&["schedule", "run", "s"]).await.ok();
    assert_eq!(server.run(&["subscribe", "q", "--count", "1"]).await.ok(), "piped\n");
}
