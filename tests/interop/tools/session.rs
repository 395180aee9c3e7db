//! Runs the guide's commands for `grpcurl` and `buf curl`, and the script that calls every method with each.

use bbq_harness::Process;
use bbq_harness::pages::{Block, DocShell, blocks, page, tool};
use serde_json::Value;
use tokio::process::Command;

const GUIDE: &str = "docs/guides/other-languages.md";
const SCRIPT: &str = "examples/guides/other-languages/every-method.sh";

/// The script's setup, with `tool` as its argument, and then one block for each `## heading`.
fn sections(tool: &str) -> Vec<Block> {
    let script = format!("Setup\nset -- {tool}\n{}", page(SCRIPT));
    let block = |section: &str| {
        let (heading, text) = section.split_once('\n').unwrap();
        Block { heading: heading.to_owned(), marker: String::new(), text: text.to_owned() }
    };
    script.split("\n## ").map(block).collect()
}

/// The methods that the script calls, `package.Service/Method`.
fn calls() -> Vec<String> {
    let called = |line: &str| {
        let (_, rest) = line.split_once("./call ")?;
        rest.split(' ').next().map(ToOwned::to_owned)
    };
    page(SCRIPT).lines().filter_map(called).collect()
}

/// All methods that the proto files declare.
fn methods() -> Vec<String> {
    let directory = bbq_harness::root().join("proto/bbq/v1");
    let mut methods = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        let mut service = "";
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("service ") {
                service = name.trim_end_matches(" {");
            } else if let Some(rest) = line.strip_prefix("  rpc ") {
                let method = rest.split('(').next().unwrap();
                methods.push(format!("bbq.v1.{service}/{method}"));
            }
        }
    }
    assert!(methods.len() >= 26, "{methods:?}");
    methods
}

#[test]
fn every_method_is_shown() {
    let health = ["Check", "Watch"].map(|method| format!("grpc.health.v1.Health/{method}"));
    let shown = calls();
    // `ClusterService` is for nodes and for `bbq cluster`, not for generic tools.
    let others = methods().into_iter().filter(|method| !method.contains("ClusterService"));
    for method in others.chain(health) {
        assert!(shown.contains(&method), "{method} is not shown");
    }
}

/// Extracts the JSON documents from the output. Both tools put the outer braces at the start of a line.
fn documents(printed: &str) -> Vec<Value> {
    let mut documents = Vec::new();
    let mut pending = String::new();
    for line in printed.lines() {
        if !pending.is_empty() || line.starts_with('{') {
            pending.push_str(line);
        }
        if !pending.is_empty() && line.starts_with(['}', '{']) && line.ends_with('}') {
            documents
                .push(serde_json::from_str(&pending).unwrap_or_else(|error| panic!("{error}: {pending}")));
            pending.clear();
        }
    }
    documents
}

/// Checks the output of the section called `heading`.
fn check_section(transport: &str, heading: &str, printed: &str) {
    let responses = documents(printed);
    let first = |key: &str| {
        let response = responses.iter().find(|response| !response[key].is_null());
        response.unwrap_or_else(|| panic!("{heading}: no {key} in {printed}"))[key].clone()
    };
    let attempts = || {
        let deliveries = responses.iter().filter_map(|response| response["deliveries"][0].as_object());
        let attempt = |delivery: &serde_json::Map<String, Value>| {
            (delivery["sequence"].as_str().unwrap().to_owned(), delivery["attempt"].as_u64().unwrap())
        };
        deliveries.map(attempt).collect::<Vec<_>>()
    };
    match heading {
        "Health" => assert_eq!(first("status"), "SERVING"),
        "The server" => {
            assert_eq!(first("grants")[0]["permission"], "PERMISSION_ADMIN");
            assert!(first("code").as_str().is_some_and(|code| code.starts_with("bbqc_")), "{printed}");
        }
        "Queues" => {
            let settings = responses[4]["queue"]["settings"].clone();
            assert_eq!(settings["leaseDuration"], "60s", "{responses:?}");
            assert_eq!(
                (&settings["maxAttempts"], &settings["deadLetterQueue"]),
                (&5.into(), &"letters-failed".into())
            );
            assert_eq!(responses[5]["queues"].as_array().map(Vec::len), Some(3), "{responses:?}");
        }
        "Messages" => {
            assert_eq!(first("messages").as_array().map(Vec::len), Some(3));
            assert_eq!(attempts(), [("1".to_owned(), 1), ("2".to_owned(), 1)]);
            let lease = &first("leases")[0];
            assert_eq!((&lease["consumerName"], &lease["transport"]), (&"me".into(), &transport.into()));
        }
        "A subscription" => {
            assert_eq!(attempts(), [("1".to_owned(), 3)]);
            assert_eq!(first("consumers")[0]["leased"], 2);
        }
        "Dead letters" => {
            let attributes = &first("messages")[0]["message"]["attributes"];
            assert_eq!(attributes["bbq-dead-letter-reason"], "no such address");
            assert_eq!(first("messages")[0]["earlierErrors"][0]["error"], "not now");
            assert_eq!(first("moved"), "1");
        }
        "A transaction" => {
            assert_eq!(attempts(), [("4".to_owned(), 1)]);
            assert_eq!(first("publishes")[0]["results"][0]["sequence"], "1");
        }
        "Topics" => {
            assert_eq!(first("topics")[0]["bindings"][0]["queue"], "letters");
            assert_eq!(first("results")[0]["routed"][0]["queue"], "letters");
        }
        "Single messages" => {
            assert_eq!((first("promoted"), first("deleted")), ("1".into(), "1".into()));
        }
        "Messages with an id" => {
            assert_eq!(first("status")["state"], "JOB_STATE_SCHEDULED");
            assert_eq!(first("result"), "CANCEL_RESULT_CANCELLED");
            assert_eq!(first("outcomes")[0]["id"], "reminder-7");
        }
        "Failures" => {
            assert_eq!(first("groups")[0]["summary"], "no such address");
            assert_eq!(first("count"), "1");
            assert_eq!((first("promoted"), first("deleted")), ("1".into(), "1".into()));
        }
        "One kind or key" => {
            assert_eq!(first("kinds")[0]["ready"], "1");
            assert_eq!(first("holds")[0]["kind"], "invoice");
        }
        "Schedules" => {
            assert_eq!(first("schedule")["nextRuns"].as_array().map(Vec::len), Some(3));
            assert_eq!(first("schedules")[0]["spec"]["paused"], true);
        }
        "Statistics" => {
            assert_eq!(first("queues")[0]["stats"]["ready"], "1");
            assert_eq!(first("interval"), "10s");
        }
        "Tokens" => {
            assert_eq!(first("queue")["name"], "letters");
            assert_eq!(first("tokens").as_array().map(Vec::len), Some(2));
        }
        "A backup" => assert!(printed.contains("restored holds the state at entry"), "{printed}"),
        "Clean up" => assert_eq!(first("purged"), "1"),
        other => panic!("no expectation for the section {other:?}"),
    }
    // The session's own failures are shown in fields whose names have `error`.
    let mut rest = printed.replace("error\": \"no such address\"", "");
    if heading == "Dead letters" {
        for earlier in first("messages")[0]["earlierErrors"].as_array().unwrap() {
            rest = rest.replace(&format!("error\": {}", earlier["error"]), "");
        }
        rest = rest.replace("\"earlierErrors\"", "").replace("\"bbq-dead-letter-earlier-errors\"", "");
    }
    assert!(!rest.contains("\"failures\"") && !rest.contains("rror"), "{heading}: {printed}");
}

async fn run_session(tool: &str, transport: &str) {
    let shell = DocShell::start().await;
    let mut session = blocks(&page(GUIDE), tool);
    session.extend(sections(tool));
    let printed = shell.run_blocks(&session, &[tool]).await;
    assert!(printed[0].1.contains("Publish"), "{tool} lists the methods: {printed:?}");
    for (heading, printed) in &printed[2..] {
        check_section(transport, heading, printed);
    }
    assert_eq!(printed.len(), 19, "a section has no block: {printed:?}");
    assert_eq!(shell.server.run(&["queue", "list", "--json"]).await.ok(), "");
    assert_eq!(shell.server.run(&["topic", "list", "--json"]).await.ok(), "");
    let tokens = shell.server.run(&["token", "list", "--json"]).await.json();
    assert_eq!(tokens.len(), 1, "the session's token was revoked: {tokens:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_session_works_with_grpcurl() {
    run_session("grpcurl", "h2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn grpcurl_gets_the_same_errors() {
    let shell = DocShell::start().await;
    let ca = shell.server.data().join("ca.pem");
    let address = format!("localhost:{}", shell.server.address.port());
    let grpcurl = async |token: &str, method: &str, data: &str| {
        let mut command = Command::new(tool("grpcurl"));
        let bearer = format!("authorization: Bearer {token}");
        command.arg("-cacert").arg(&ca).args(["-H", &bearer, "-d", data, &address, method]);
        let mut process = Process::spawn(command);
        assert_ne!(process.wait().await.code(), Some(0));
        process.stderr.text()
    };
    let token = shell.server.profile().token.unwrap();
    let printed = grpcurl(&token, "bbq.v1.AdminService/GetQueue", r#"{"name": "nope"}"#).await;
    assert!(
        printed.contains("NotFound") && printed.contains("nope") && printed.contains("QUEUE_NOT_FOUND"),
        "{printed}"
    );
    let printed = grpcurl("wrong", "bbq.v1.AdminService/GetQueue", r#"{"name": "nope"}"#).await;
    assert!(printed.contains("Unauthenticated") && printed.contains("BAD_TOKEN"), "{printed}");
    let printed = grpcurl(&token, "bbq.v1.QueueService/Transact", "{}").await;
    assert!(printed.contains("InvalidArgument") && printed.contains("INVALID_FIELD"), "{printed}");
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_session_works_with_buf() {
        run_session("buf", "h3").await;
    }
}
