//! Unauthenticated callers that send a different forged JWT with each call.
//!
//! A follower must not open a connection to the leader for each of them.

use bbq_client::proto;
use bbq_harness::issuer::JwtIssuer;
use bbq_harness::raw::{Raw, channel, expect_status};
use bbq_harness::{Setup, within};
use futures_util::future::join_all;
use serde_json::json;

use super::attack_on;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_jwts_cost_a_node_one_connection_to_the_leader() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(keys.path(), JwtIssuer::new("1").jwks()).unwrap();
    let args = [
        "--set=jwt.issuer=issuer",
        "--set=jwt.audience=bbq",
        &format!("--set=jwt.keys={}", keys.path().display()),
    ];
    attack_on(Setup::new().args(&args).admitting(), "forged JWTs", async |leader| {
        let follower = Setup::new().args(&args).joining(leader).start().await;
        let channel = channel(&follower).await;
        let forger = JwtIssuer::new("1");
        let call = async |number| {
            let mut admin = Raw::over(&channel, &forger.sign(&json!({ "number": number }))).admin;
            expect_status(within("a rejection", admin.get_server(proto::GetServerRequest {})).await)
        };
        for round in 0..2 * super::scale() {
            join_all((0..1000).map(|number| call((round, number)))).await;
        }
        let metrics = leader.get("/metrics").await.1;
        let made =
            metrics.lines().find_map(|line| line.strip_prefix("bbq_connections_total{transport=\"node\"} "));
        // On a busy machine the connection may break and be reopened a few times.
        assert!(made.unwrap().parse::<u64>().unwrap() < 10, "{made:?}");
        follower
    })
    .await;
}
