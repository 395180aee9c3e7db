//! Every kind of caller tries every method in the descriptors. The results must match the table in
//! docs/operations/security.md.

use bbq_harness::authority::{CertificateAuthority, HOUR};
use bbq_harness::issuer::JwtIssuer;
use bbq_harness::pages::page;
use bbq_harness::raw::{channel, endpoint_with};
use bbq_harness::{Server, within};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use serde_json::json;
use tonic::transport::{Channel, ClientTlsConfig, Identity};
use tonic::{Code, Status};
use tower::ServiceExt as _;

/// All calls target the queue or topic `q`.
const GRANTS: [&str; 6] = ["manage:other", "publish:q", "consume:q", "read:q", "manage:q", "admin"];

/// A connection, and the name and value of a header to send with each call.
struct Principal(Channel, &'static str, String);

impl Principal {
    async fn assert_unauthenticated(&self, method: &MethodDescriptor) {
        assert_eq!(self.try_call(method).await, Code::Unauthenticated, "{}", method.name());
    }

    async fn try_call(&self, method: &MethodDescriptor) -> Code {
        let receipts = json!({ "queue": "q", "receipts": ["1.1.1.1"] });
        let mut fields = json!({
            "name": "q", "queue": "q", "receipts": receipts["receipts"], "messages": [{}], "acks": [receipts],
            "binding": { "topic": "q", "queue": "q", "pattern": "a" }, "pattern": "a",
            "selector": { "sequences": [1] },
            "updateMask": "paused", "settings": {}, "spec": { "queue": "q", "cron": "@yearly" },
        });
        if !["Publish", "ExplainDelivery"].contains(&method.name()) {
            fields["topic"] = "q".into();
        }
        if method.name() == "Heartbeat" {
            fields = json!({ "queue": "q", "session": "s", "number": 1, "status": { "state": "WORKER_STATE_WORKING" } });
        }
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let message = DynamicMessage::deserialize_with_options(method.input(), fields, &options);
        let message = message.unwrap_or_else(|error| panic!("{}: {error}", method.name())).encode_to_vec();
        let body =
            Bytes::from([&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat());
        let request =
            http::Request::post(format!("/{}/{}", method.parent_service().full_name(), method.name()))
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .header(self.1, &self.2)
                .body(tonic::body::Body::new(Full::new(body)));
        let (head, mut body) = self.0.clone().oneshot(request.unwrap()).await.unwrap().into_parts();
        let end =
            within(method.name(), body.frame()).await.and_then(|frame| frame.ok()?.into_trailers().ok());
        Status::from_header_map(&end.unwrap_or(head.headers)).map_or(Code::Ok, |status| status.code())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_needs_the_permission_that_the_security_page_names() {
    let ca = CertificateAuthority::new("ours");
    let issuer = JwtIssuer::new("1");
    ca.write("jwks", &issuer.jwks());
    let server = Server::start_with(&[
        &ca.set("tls.client_ca", "ca.pem"),
        &ca.set("jwt.keys", "jwks"),
        "--set=jwt.issuer=issuer",
        "--set=jwt.audience=bbq",
        "--set=auth.proxies=[proxy.example.com]",
        "--set=limits.stream_keep_alive_ms=20",
    ])
    .await;
    let connect_as = async |name: &str| {
        ca.issue("me", name, HOUR);
        let pem = std::fs::read(ca.path("me")).unwrap();
        let tls = ClientTlsConfig::new().identity(Identity::from_pem(&pem, &pem));
        endpoint_with(&server, server.address, tls).connect().await.unwrap()
    };
    let plain = channel(&server).await;
    let proxy = connect_as("proxy.example.com").await;
    let kinds = async |secret: &str, jwt: String, id: &str| {
        [
            Principal(plain.clone(), "authorization", format!("Bearer {}", secret.trim())),
            Principal(plain.clone(), "authorization", format!("Bearer {jwt}")),
            Principal(connect_as(id).await, "x-forwarded-client-cert", "URI=spiffe://a/admin".to_owned()),
            Principal(proxy.clone(), "x-forwarded-client-cert", format!("URI={id}")),
        ]
    };
    let [secret, forged_jwt, certificate, forwarded] =
        kinds("wrong", JwtIssuer::new("1").sign(&json!({})), "spiffe://a/unknown").await;
    let unknown_callers =
        [secret, certificate, forwarded, Principal(plain.clone(), "x-nothing", String::new())];
    let mut known = Vec::new();
    for grant in GRANTS {
        let id = format!("spiffe://a/{}", grant.replace(':', "/"));
        let secret = server.run(&["token", "create", "t", "--grant", grant]).await.ok();
        server.run(&["token", "create", "t", "--grant", grant, "--for", &id]).await.ok();
        known.push(kinds(&secret, issuer.sign(&json!({ "bbq_grants": [grant] })), &id).await);
    }

    let mut rows: Vec<(&str, Vec<String>)> = Vec::new();
    let descriptors = DescriptorPool::decode(bbq_api::proto::DESCRIPTORS).unwrap();
    let methods: Vec<_> =
        descriptors.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect();
    for method in &methods {
        for caller in &unknown_callers {
            caller.assert_unauthenticated(method).await;
        }
        if method.name() == "CreateSchedule" {
            server.run(&["queue", "create", "q"]).await.ok();
        }
        let mut allowed = Vec::new();
        for kinds in &known {
            let mut permitted = Vec::new();
            for principal in kinds {
                let code = principal.try_call(method).await;
                assert_ne!(code, Code::Unauthenticated, "{}", method.name());
                permitted.push(code != Code::PermissionDenied);
            }
            permitted.dedup();
            allowed.extend(permitted);
        }
        let needs = match allowed[..] {
            [true, true, true, true, true, true] => "any token",
            [false, true, true, true, true, true] => "any permission on the queue",
            [false, true, false, false, true, true] => "`publish` on the queue or topic",
            [false, true, false, true, true, true] => "`publish` or `read` on the queue",
            [false, false, true, false, true, true] => "`consume` on the queue",
            [false, false, false, true, true, true] => "`read` on the queue",
            [false, false, false, false, true, true] => "`manage` on the queue or topic",
            [true, false, false, true, true, true] => {
                "`read` on the queue; to others, the schedule does not exist"
            }
            [true, false, false, false, true, true] => "`manage` on the schedule's queue",
            [false, false, false, false, false, true] => "`admin`",
            _ => panic!("{}: {allowed:?} for {GRANTS:?}", method.name()),
        };
        match rows.iter_mut().find(|(permission, _)| *permission == needs) {
            Some((_, calls)) => calls.push(method.name().to_owned()),
            None => rows.push((needs, vec![method.name().to_owned()])),
        }
    }
    // All at once, because a forged JWT waits up to 3 s for the server to read the issuer's keys again.
    join_all(methods.iter().map(|method| forged_jwt.assert_unauthenticated(method))).await;

    let table: Vec<_> =
        rows.iter().map(|(needs, calls)| format!("| {needs} | {} |", calls.join(", "))).collect();
    let page = page("docs/operations/security.md");
    assert!(
        table.iter().all(|row| page.contains(row)),
        "docs/operations/security.md must have:\n{}",
        table.join("\n")
    );
}
