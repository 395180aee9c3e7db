//! Commands select exactly the messages and outcomes that the user has named.

use bbq_client::{Message, Nack, proto};
use bbq_harness::Server;

use super::jobs::{fail, json, run};

/// The value of `field` in each line that the command prints.
async fn column(server: &Server, line: &str, field: &str) -> Vec<String> {
    let rows = run(server, &format!("{line} --json")).await.json();
    rows.iter().map(|row| row[field].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_or_an_id_selects_only_itself_also_among_dead_letters() {
    for (flag, create) in
        [("--fairness-key", ""), ("--ordering-key", " --ordering by-key --max-attempts 1"), ("--id", "")]
    {
        let server = Server::start().await;
        run(&server, &format!("queue create q{create}")).await.ok();
        for key in ["cust-1", "cust-12", "Cust-12", "cust-120"] {
            run(&server, &format!("publish q {key} {flag} {key}")).await.ok();
        }
        assert_eq!(column(&server, &format!("peek q {flag} cust-12"), "body").await, ["cust-12"]);
        for _ in 0..4 {
            fail(&server, "down", &["--dead-letter"]).await;
        }
        server.until_counts("q.dead", 4, 0).await;
        assert_eq!(json(&server, &format!("failures q {flag} cust-12")).await["dead"], 1);
        run(&server, &format!("redrive q {flag} cust-12")).await.ok();
        assert_eq!(column(&server, "peek q", "body").await, ["cust-12"]);
        run(&server, &format!("failures q {flag} cust-1 --delete")).await.ok();
        let mut left = column(&server, "peek q.dead", "body").await;
        left.sort();
        assert_eq!(left, ["Cust-12", "cust-120"], "{flag}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_in_a_workers_log_never_selects_another_job() {
    let server = Server::start().await;
    run(&server, "queue create q").await.ok();
    run(&server, "publish q one two three four").await.ok();
    run(&server, "message delete q 1").await.ok();
    // Messages 2, 3 and 4 become the dead letters 1, 2 and 3.
    for count in 1..=3 {
        fail(&server, "down", &["--dead-letter"]).await;
        server.until_counts("q.dead", count, 0).await;
    }
    for command in
        ["redrive q", "message delete q --source q", "failures q --source q --retry", "peek q --source q"]
    {
        let error = run(&server, &format!("{command} 2")).await.error_line();
        assert!(error.contains("message 2 of q is number 1 there") && error.contains("q.dead"), "{error}");
        let error = run(&server, &format!("{command} 1")).await.error_line();
        assert!(error.contains("1 can be a number in q or in q.dead"), "{error}");
    }
    assert_eq!(column(&server, "peek q.dead", "body").await, ["two", "three", "four"]);

    assert_eq!(column(&server, "peek q --source q 4", "body").await, ["four"]);
    run(&server, "redrive q 4").await.ok();
    run(&server, "redrive q.dead 2").await.ok();
    assert_eq!(column(&server, "peek q", "body").await, ["four", "three"]);
    run(&server, "message delete q --source q 2").await.ok();
    server.until_counts("q.dead", 0, 0).await;
    assert_eq!(run(&server, "redrive q 2").await.code, Some(1));

    // Message 5 dies, and a new queue of the same name counts from 1 again.
    fail(&server, "down", &["--dead-letter"]).await;
    server.until_counts("q.dead", 1, 0).await;
    for command in ["queue delete q --yes", "queue create q", "publish q a b c d e"] {
        run(&server, command).await.ok();
    }
    let error = run(&server, "redrive q 5").await.error_line();
    assert!(error.contains("message 5 of an earlier queue q"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn outcomes_are_filtered_by_kind_state_text_and_time_across_pages() {
    const COUNT: usize = 2_500;
    let server = Server::start().await;
    let client = server.client().await;
    client.ensure_queue("q").await.unwrap();
    let job = |number: usize| {
        Message::new("").id(format!("job-{number}")).kind(if number.is_multiple_of(7) {
            "mail"
        } else {
            "sms"
        })
    };
    for first in (0..COUNT).step_by(500) {
        client.publish_all("q", (first..first + 500).map(job).collect()).await.unwrap();
    }
    let mut settled = 0;
    while settled < COUNT {
        let deliveries = client.receive("q", 500, std::time::Duration::from_secs(20), None).await.unwrap();
        settled += deliveries.len();
        let settle = async |delivery: bbq_client::Delivery| {
            if delivery.sequence() == 8 {
                delivery.nack_with(Nack::dead_letter("No Mailbox")).await.unwrap();
            } else {
                delivery.ack().await.unwrap();
            }
        };
        futures_util::future::join_all(deliveries.into_iter().map(settle)).await;
    }
    server.until_counts("q.dead", 1, 0).await;

    let all = run(&server, "outcomes q --count 9999 --json").await.json();
    assert_eq!(all.len(), COUNT);
    let ids_where = |condition: &dyn Fn(&serde_json::Value) -> bool| -> Vec<&str> {
        all.iter().filter(|it| condition(it)).map(|it| it["id"].as_str().unwrap()).collect()
    };
    let search = async |flags: &str| column(&server, &format!("outcomes q --count 9999 {flags}"), "id").await;
    let mails = ids_where(&|it| it["kind"] == "mail");
    assert_eq!(search("--kind mail").await, mails);
    for flags in ["--state dead", "--search MAILBOX", "--kind mail --state dead --since 1h"] {
        assert_eq!(search(flags).await, ["job-7"], "{flags}");
    }
    assert_eq!(search("--search job-2499").await, ["job-2499"]);
    assert!(search("--until 1h").await.is_empty());
    let middle = all[COUNT / 2]["finished_at"].as_str().unwrap();
    let is_later = |it: &serde_json::Value| it["finished_at"].as_str().unwrap() >= middle;
    assert_eq!(search(&format!("--since {middle}")).await, ids_where(&is_later));
    assert_eq!(search(&format!("--until {middle}")).await, ids_where(&|it| !is_later(it)));

    // A page that ends within a step continues at the next outcome.
    let mut request = proto::ListOutcomesRequest {
        queue: "q".into(),
        kind: "mail".into(),
        page_size: 100,
        ..Default::default()
    };
    let (mut paged, mut scanned) = (Vec::new(), 0);
    loop {
        let page = client.search_outcomes(request.clone()).await.unwrap();
        paged.extend(page.outcomes.into_iter().map(|it| it.id));
        scanned += page.scanned as usize;
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!((paged, scanned), (mails.iter().map(|&id| id.to_owned()).collect(), COUNT));
    assert!(run(&server, "outcomes q --since 1h --until 2h").await.error_line().contains("swap"));
}
