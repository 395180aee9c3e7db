//! `bbq apply` and `bbq queue create --from` create what a file declares, and are idempotent.

use bbq_harness::Server;
use bbq_harness::command::Cli;
use serde_json::{Value, json};
use tempfile::TempDir;

const FILE: &str = r#"
[queues.jobs]
lease_duration = "90s"
max_messages = 1000

[queues."team/mail"]
delivery = "at-most-once"
durability = "buffered"

[topics.orders]
bindings = [{ queue = "jobs", pattern = "eu.#" }, { queue = "jobs", attributes = { kind = "order" } }]
"#;

fn file(text: &str) -> (TempDir, String) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("queues.toml");
    std::fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (directory, path)
}

/// Returns each step's name, action and whether it was executed.
fn actions(steps: &[Value]) -> Vec<(&str, &str, bool)> {
    let text = |value| Value::as_str(value).unwrap();
    steps
        .iter()
        .map(|step| (text(&step["name"]), text(&step["action"]), step["done"].as_bool().unwrap()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn applying_a_file_is_idempotent() {
    let server = Server::start().await;
    server.run(&["queue", "create", "other"]).await.ok();
    let (_directory, path) = file(FILE);
    let expected = ["jobs", "team/mail", "orders", "orders to jobs", "orders to jobs"];

    let dry = server.run(&["apply", "-f", &path, "--dry-run", "--json"]).await;
    assert_eq!((dry.code, dry.stderr.as_str()), (Some(3), ""), "{dry:?}");
    let steps: Vec<Value> = dry.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(actions(&steps), expected.map(|name| (name, "create", false)));
    assert_eq!(steps[0]["changes"]["max_messages"], json!({"from": null, "to": 1000}));
    assert_eq!(server.run(&["queue", "list", "--json"]).await.json().len(), 1, "a dry run creates nothing");

    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), expected.map(|name| (name, "create", true)));
    let jobs = server.run(&["queue", "show", "jobs", "--json"]).await.json().remove(0);
    assert_eq!(
        (&jobs["settings"]["lease_duration"], &jobs["settings"]["max_messages"]),
        (&json!("1m 30s"), &json!(1000))
    );

    for args in [&["apply", "-f", &path, "--json"][..], &["apply", "-f", &path, "--dry-run", "--json"]] {
        let steps = server.run(args).await.json();
        assert_eq!(actions(&steps), expected.map(|name| (name, "none", false)));
    }
    let text = server.run(&["apply", "--file", &path]).await.ok();
    assert!(text.starts_with("= queue jobs\n"), "{text}");
    assert_eq!(server.run(&["queue", "list", "--json"]).await.json().len(), 3, "undeclared queues are kept");
    server.run(&["publish", "--topic", "orders", "--routing-key", "eu.x", "order"]).await.ok();
    let jobs = server.run(&["queue", "show", "jobs", "--json"]).await.json().remove(0);
    assert_eq!(jobs["ready"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_shows_what_differs() {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs", "--lease-duration", "30s"]).await.ok();
    let (_directory, path) = file("[queues.jobs]\nlease_duration = \"2m\"\n");
    let dry = server.run(&["apply", "-f", &path, "--dry-run"]).await;
    assert_eq!(dry.code, Some(3), "{dry:?}");
    assert_eq!(dry.stdout, "~ queue jobs\n    lease_duration: 30s -> 2m\n");
    let text = std::fs::read_to_string(&path).unwrap();
    let piped = server.cli(&["apply", "-f", "-", "--dry-run"]).stdin(text).run().await;
    assert_eq!((piped.code, piped.stdout), (dry.code, dry.stdout));
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_are_created_from_a_file() {
    let server = Server::start().await;
    let (_directory, path) = file(FILE);
    for _ in 0..2 {
        let created = server.run(&["queue", "create", "--from", &path, "--json"]).await.json();
        let names: Vec<_> = created.iter().map(|queue| queue["name"].as_str().unwrap()).collect();
        assert_eq!(names, ["jobs", "team/mail"]);
    }
    let (_other, changed) = file("[queues.jobs]\nlease_duration = \"2m\"\n");
    let error = server.run(&["queue", "create", "--from", &changed]).await.error_line();
    assert!(error.contains("other settings"), "{error}");
    let stderr = server.run(&["queue", "create", "--from", &path]).await.stderr;
    assert_eq!(stderr, format!("1 topic of {path} skipped; `bbq apply -f {path}` creates topics too\n"));
    assert_eq!(server.run(&["topic", "list", "--json"]).await.json(), [] as [Value; 0]);
    for args in [
        &["queue", "create"][..],
        &["queue", "create", "x", "--from", &path],
        &["queue", "create", "--from", &path, "--paused"],
    ] {
        let output = Cli::new(args).run().await;
        assert_eq!(output.code, Some(2), "{args:?}: {output:?}");
    }
}

/// The file is validated before anything is changed.
#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_a_mistake_changes_nothing() {
    let server = Server::start().await;
    let (_directory, path) = file("[queues.a]\n[queues.b]\nmax_mesages = 5\n");
    let error = server.run(&["apply", "-f", &path]).await.error_line();
    assert!(error.contains("did you mean `queues.b.max_messages`?") && error.contains(&path), "{error}");
    let (_other, bad) = file("[queues.\"a b\"]\n");
    let error = server.run(&["apply", "-f", &bad]).await.error_line();
    assert!(error.contains("a b"), "{error}");
    assert!(server.run(&["apply", "-f", "/no/such/file"]).await.error_line().contains("/no/such/file"));
    assert_eq!(server.run(&["queue", "list", "--json"]).await.json(), [] as [Value; 0]);
}

/// Inconsistencies are reported before anything is created, also by a dry run.
#[tokio::test(flavor = "multi_thread")]
async fn an_inconsistent_file_is_rejected_as_a_whole() {
    let server = Server::start().await;
    server.run(&["queue", "create", "there", "--dead-letter-queue", "a"]).await.ok();
    let valid = "[queues.made]\n";
    for (text, fragment) in [
        ("[queues.a]\ndead_letter_queue = \"there\"", "a -> there -> a"),
        ("[queues.a]\ndead_letter_queue = \"a\"", "a -> a"),
        ("[queues.a]\ndead_letter_queue = \"team/b\"", "team/b must be in the same namespace as a"),
        ("[topics.t]\nbindings = [{ queue = \"nobody\" }]", "add [queues.\"nobody\"]"),
        ("[topics.\"team/t\"]\nbindings = [{ queue = \"made\" }]", "in the same namespace"),
        ("[topics.t]\nbindings = [{ queue = \"made\", pattern = \"x..y\" }]", "it contains an empty word"),
        ("[topics.\"t t\"]", "topic \"t t\""),
        ("[queues.a]\ndead_letter_queue = \"b\"\n[queues.b]\ndead_letter_queue = \"a\"", "a -> b, b -> a"),
        ("[queues.a]\nlease_duration = \"500ms\"", "queue a: settings.lease_duration"),
    ] {
        let (_directory, path) = file(&format!("{valid}{text}\n"));
        for dry in [&["--dry-run"][..], &[]] {
            let error = server.run(&[&["apply", "-f", &path], dry].concat()).await.error_line();
            assert!(error.contains(fragment), "{text}: {error}");
        }
    }
    assert_eq!(server.run(&["queue", "list", "--json"]).await.json().len(), 1);
    // Each step is valid alone, but together they form a cycle through a queue that is not in the file.
    server.run(&["queue", "create", "other", "--dead-letter-queue", "b"]).await.ok();
    let cycle = "[queues.a]\ndead_letter_queue = \"other\"\n\
                 [queues.b]\ndead_letter_queue = \"a\"\n\
                 [queues.c]\ndead_letter_queue = \"b\"\n";
    let (_directory, path) = file(cycle);
    let output = server.run(&["apply", "-f", &path]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stdout.starts_with("+ queue a\n") && !output.stdout.contains("queue b"), "{output:?}");
    assert!(
        output.stderr.contains("1 of 3 steps are done, 2 are not") && output.stderr.contains("queue b"),
        "{output:?}"
    );
}

/// The order of steps matters: creating `b` first would form a cycle.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_link_can_be_reversed_in_one_file() {
    let server = Server::start().await;
    server.run(&["queue", "create", "a", "--dead-letter-queue", "b"]).await.ok();
    let (_directory, path) =
        file("[queues.a]\ndead_letter_queue = \"\"\n[queues.b]\ndead_letter_queue = \"a\"\n");
    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), [("a", "update", true), ("b", "create", true)]);
}

/// Dead-letter queues are created first, and settings that the file omits are kept.
#[tokio::test(flavor = "multi_thread")]
async fn a_queue_in_use_is_updated_from_the_file() {
    let server = Server::start().await;
    server.run(&["queue", "create", "a", "--lease-duration", "45s", "--max-attempts", "9"]).await.ok();
    server.run(&["publish", "a", "kept"]).await.ok();
    let declared = r#"
        [queues.a]
        max_attempts = 3
        retry_initial = "2s"
        dead_letter_queue = "z"
        time_to_live = "1h"
        [queues.z]
    "#;
    let (_directory, path) = file(declared);
    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), [("z", "create", true), ("a", "update", true)]);
    assert_eq!(steps[1]["changes"]["max_attempts"], json!({"from": 9, "to": 3}));
    let a = server.run(&["queue", "show", "a", "--json"]).await.json().remove(0);
    let settings = &a["settings"];
    assert_eq!((&settings["max_attempts"], &settings["dead_letter_queue"]), (&json!(3), &json!("z")));
    assert_eq!((&settings["lease_duration"], &a["ready"]), (&json!("45s"), &json!(1)));
    assert_eq!(settings["time_to_live"], "1h");
    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), [("z", "none", false), ("a", "none", false)]);
    let (_other, path) = file("[queues.a]\ntime_to_live = \"0s\"\n");
    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), [("a", "update", true)], "0s removes the time to live");
    let steps = server.run(&["apply", "-f", &path, "--json"]).await.json();
    assert_eq!(actions(&steps), [("a", "none", false)]);
}

/// Setting only `retry_initial` keeps the multiplier and the maximum, and the dry run shows only that change.
#[tokio::test(flavor = "multi_thread")]
async fn a_partial_backoff_keeps_the_other_fields() {
    let server = Server::start().await;
    let backoff = ["--retry-initial", "1s", "--retry-multiplier", "3", "--retry-max", "10s", "--paused"];
    server.run(&[&["queue", "create", "a"][..], &backoff].concat()).await.ok();
    let (_directory, path) = file("[queues.a]\nretry_initial = \"2s\"\npaused = false\n");
    let dry = server.run(&["apply", "-f", &path, "--dry-run"]).await;
    let expected = "~ queue a\n    retry_initial: 1s -> 2s\n    paused: true -> false\n  \
                    ? retry_max: 10s (not in the file; --prune makes it 1h)\n  \
                    ? retry_multiplier: 3.0 (not in the file; --prune makes it 2.0)\n";
    assert_eq!(dry.stdout, expected);
    let changes = server.run(&["apply", "-f", &path, "--json"]).await.json().remove(0)["changes"].clone();
    let backoff = |initial: &str| json!({"initial": initial, "multiplier": 3.0, "max": "10s"});
    assert_eq!(changes["retry_backoff"], json!({"from": backoff("1s"), "to": backoff("2s")}));
    let a = server.run(&["queue", "show", "a", "--json"]).await.json().remove(0);
    assert_eq!(a["settings"]["retry_backoff"], backoff("2s"));
    assert_eq!(actions(&server.run(&["apply", "-f", &path, "--json"]).await.json()), [("a", "none", false)]);
    let (_other, none) = file("[queues.a]\nretry_initial = \"0s\"\n");
    let text = server.run(&["apply", "-f", &none]).await.ok();
    let all = "~ queue a\n    retry_initial: 2s -> 0s\n    retry_max: 10s -> none\n    \
               retry_multiplier: 3.0 -> none\n";
    assert_eq!(text, all);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_and_bindings_that_the_file_omits_are_listed_and_pruned_on_request() {
    let server = Server::start().await;
    server
        .run(&["queue", "create", "a", "--max-messages", "5", "--retry-initial", "0s", "--paused"])
        .await
        .ok();
    server.run(&["topic", "create", "t"]).await.ok();
    server.run(&["topic", "bind", "t", "a", "--pattern", "old.#"]).await.ok();
    let (_directory, path) =
        file("[queues.a]\npaused = true\n[topics.t]\nbindings = [{ queue = \"a\", pattern = \"new.#\" }]\n");
    let listed = server.run(&["apply", "-f", &path]).await.ok();
    for line in [
        "  ? max_messages: 5 (not in the file; --prune makes it none)\n",
        "  ? retry_initial: 0s (not in the file; --prune makes it 1s)\n",
        "? binding t to a (not in the file; --prune removes it)\n    pattern: old.#\n",
    ] {
        assert!(listed.contains(line), "{line:?} is not in {listed}");
    }
    assert!(!listed.contains("paused"), "{listed}");
    assert_eq!(server.run(&["apply", "-f", &path, "--dry-run"]).await.code, Some(0));
    assert_eq!(server.run(&["apply", "-f", &path, "--dry-run", "--prune"]).await.code, Some(3));

    let steps = server.run(&["apply", "-f", &path, "--prune", "--json"]).await.json();
    let expected =
        [("a", "update", true), ("t", "none", false), ("t to a", "none", false), ("t to a", "delete", true)];
    assert_eq!(actions(&steps), expected);
    assert_eq!(server.run(&["apply", "-f", &path]).await.ok(), "= queue a\n= topic t\n= binding t to a\n");
    // The queue now equals one that was created from the file.
    server.run(&["queue", "create", "--from", &path]).await.ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_with_default_settings_has_nothing_to_prune() {
    let server = Server::start().await;
    let kinds = "[queues.a]\n[queues.b]\nordering = \"fifo\"\n[queues.c]\ndelivery = \"at-most-once\"\n\
                 [queues.d]\nretry_initial = \"2h\"\n[queues.e]\nretry_max = \"500ms\"\n";
    let (_directory, path) = file(kinds);
    server.run(&["apply", "-f", &path]).await.ok();
    for prune in [&[][..], &["--prune"]] {
        let listed = server.run(&[&["apply", "-f", &path], prune].concat()).await.ok();
        assert_eq!(listed, "= queue a\n= queue b\n= queue c\n= queue d\n= queue e\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_deletes_messages_says_how_many_beforehand() {
    let server = Server::start().await;
    server.run(&["queue", "create", "a"]).await.ok();
    server.run(&["publish", "a", "leased", "two", "three"]).await.ok();
    server.run(&["receive", "a", "--lease-duration", "10m"]).await.ok();
    let deleted = async |settings: &str| {
        let (_directory, path) = file(&format!("[queues.a]\n{settings}\n"));
        let dry = server.run(&["apply", "-f", &path, "--dry-run", "--json"]).await;
        serde_json::from_str::<Value>(&dry.stdout).unwrap()["deleted_messages"].clone()
    };
    assert_eq!(deleted("time_to_live = \"1ms\"").await, 2);
    assert_eq!(deleted("time_to_live = \"1h\"").await, 0);
    assert_eq!(deleted("time_to_live = \"1ms\"\ndead_letter_expired = true").await, 0);
    server.until_counts("a", 2, 1).await;
    let (_directory, path) = file("[queues.a]\ntime_to_live = \"1ms\"\n");
    let error = server.run(&["apply", "-f", &path]).await.error_line();
    assert!(error.contains("deletes 2 messages of queue a; add --yes"), "{error}");
    server.until_counts("a", 2, 1).await;
    assert!(server.run(&["apply", "-f", &path, "--yes"]).await.ok().ends_with("! deletes 2 messages\n"));
    server.until_counts("a", 0, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn parts_of_a_rate_limit_and_a_circuit_breaker_are_kept_unless_pruned() {
    let server = Server::start().await;
    let flags = ["--rate", "5/s", "--burst", "10", "--circuit-breaker", "3", "--max-open", "5m"];
    server.cli(&["queue", "create", "q"]).args(&flags).run().await.ok();
    let (_directory, path) = file("[queues.q]\nrate = \"100/m\"\ncircuit_breaker = 3\n");
    let expected = "\
~ queue q
    rate: 5/s -> 100/m
  ? burst: 10 (not in the file; --prune makes it 1)
  ? max_open: 5m (not in the file; --prune makes it 1h)
";
    assert_eq!(server.run(&["apply", "-f", &path]).await.ok(), expected);
    let prune = ["apply", "-f", &path, "--prune"];
    assert_eq!(server.run(&prune).await.ok(), "~ queue q\n    burst: 10 -> 1\n    max_open: 5m -> 1h\n");
    assert_eq!(server.run(&prune).await.ok(), "= queue q\n");

    server.run(&["queue", "update", "q", "--rate", "none", "--circuit-breaker", "none"]).await.ok();
    let text = server.run(&["apply", "-f", &path]).await.ok();
    assert!(!text.contains('?'), "the defaults of a new setting are not undeclared: {text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_are_created_with_their_queue_updated_and_pruned() {
    let server = Server::start().await;
    let apply = async |schedule: &str, flags: &[&str]| {
        let text = format!("[queues.q]\n[schedules.s]\nqueue = \"q\"\n{schedule}");
        server.cli(&["apply", "-f", "-"]).args(flags).stdin(text).run().await
    };
    let error = apply("cron = '61 * * * *'", &[]).await.error_line();
    assert!(error.contains("schedule s"), "{error}");
    assert_eq!(server.run(&["queue", "list", "--json"]).await.ok(), "", "a bad schedule changes nothing");

    let full = "cron = '@yearly'\nbody = 'x'\nattributes = { k = 'v' }";
    let created =
        "+ queue q\n+ schedule s\n    attributes: k=v\n    body: x\n    cron: @yearly\n    queue: q\n";
    assert_eq!(apply(full, &["--dry-run"]).await.stdout, created);
    assert_eq!(apply(full, &[]).await.ok(), created);
    assert_eq!(apply(full, &["--dry-run", "--prune"]).await.ok(), "= queue q\n= schedule s\n");

    server.run(&["schedule", "create", "other", "--cron", "@yearly", "--queue", "q"]).await.ok();
    let less = "cron = '@monthly'\nattributes = { k = 'v' }";
    let text = apply(less, &[]).await.ok();
    for part in
        ["cron: @yearly -> @monthly", "? body: x (not in the file", "? schedule other (not in the file"]
    {
        assert!(text.contains(part), "{text}");
    }
    let text = apply(less, &["--prune"]).await.ok();
    assert!(text.contains("~ schedule s\n    body: x -> none\n- schedule other\n"), "{text}");
    assert_eq!(apply(less, &["--dry-run"]).await.ok(), "= queue q\n= schedule s\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_leaves_the_schedules_of_periodic_tasks_alone() {
    let server = Server::start().await;
    let (_directory, path) = file("[queues.q]\n");
    let prune = ["apply", "-f", &path, "--prune"];
    server.run(&prune).await.ok();
    let create = ["schedule", "create", "q.cron.sync", "--cron", "@yearly", "--queue", "q"];
    server.cli(&create).args(&["--kind", "sync", "--id", "cron:sync"]).run().await.ok();
    assert_eq!(server.run(&prune).await.ok(), "= queue q\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_resumes_nothing_that_an_operator_has_paused() {
    let server = Server::start().await;
    let (_directory, path) = file("[queues.q]\n[schedules.s]\nqueue = 'q'\ncron = '@yearly'\n");
    let prune = ["apply", "-f", &path, "--prune"];
    server.run(&prune).await.ok();
    server.run(&["queue", "pause", "q"]).await.ok();
    server.run(&["schedule", "pause", "s"]).await.ok();
    assert_eq!(server.run(&prune).await.ok(), "= queue q\n= schedule s\n");
}

/// An explicit 30 s would shorten the leases of streams without a session.
#[tokio::test(flavor = "multi_thread")]
async fn an_unset_lease_duration_stays_unset_and_can_be_restored() {
    let server = Server::start().await;
    let lease = async || {
        server.run(&["queue", "show", "jobs", "--json"]).await.json()[0]["settings"]["lease_duration"].clone()
    };
    let (_directory, path) = file("[queues.jobs]\nmax_messages = 5");
    let prune = ["apply", "-f", &path, "--prune"];
    server.run(&["queue", "create", "jobs"]).await.ok();
    server.run(&prune).await.ok();
    assert_eq!(lease().await, Value::Null);

    for unset in [&prune[..], &["queue", "update", "jobs", "--lease-duration", "0s"]] {
        server.run(&["queue", "update", "jobs", "--lease-duration", "30s"]).await.ok();
        assert_eq!(lease().await, "30s");
        server.run(unset).await.ok();
        assert_eq!(lease().await, Value::Null, "{unset:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_discards_only_while_its_file_says_so_or_is_silent() {
    let server = Server::start().await;
    for (setting, flags, discards) in [
        ("discard_unroutable = true", &[][..], true),
        ("", &[], true),
        ("", &["--prune"], false),
        ("discard_unroutable = true", &[], true),
        ("discard_unroutable = false", &[], false),
    ] {
        let apply = server.cli(&[&["apply", "-f", "-"], flags].concat());
        apply.stdin(format!("[topics.t]\n{setting}\n")).run().await.ok();
        let topics = server.run(&["topic", "list", "--json"]).await.json();
        assert_eq!(topics[0]["discard_unroutable"], discards, "{setting} {flags:?}");
    }
}
