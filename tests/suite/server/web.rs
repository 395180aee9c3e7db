//! The web listener: the page itself, and Connect calls with JSON.

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Transport};
use bbq_harness::{Cli, Server, Setup, eventually, within};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;

/// A server and the address of its web listener.
struct Page {
    server: Server,
    address: String,
    token: String,
}

impl Page {
    async fn start(args: &[&str]) -> Self {
        let server = Server::start_with(&[&["--set", "web.listen=127.0.0.1:0"], args].concat()).await;
        let token = server.profile().token.unwrap();
        Self::of(server, token).await
    }

    async fn of(server: Server, token: String) -> Self {
        let banner = server.process.stdout.contains("web page at http://").await;
        let after = banner.split("web page at http://").nth(1).unwrap();
        let address = after.split_whitespace().next().unwrap().to_owned();
        Self { server, address, token }
    }

    /// Sends a request on a new connection.
    async fn send(&self, request: http::request::Builder, body: &[u8]) -> Response<Incoming> {
        let tcp = TcpStream::connect(&self.address).await.unwrap();
        let (mut sender, connection) = http1::handshake(TokioIo::new(tcp)).await.unwrap();
        tokio::spawn(connection);
        let host = request.headers_ref().is_some_and(|headers| headers.contains_key("host"));
        let request = if host { request } else { request.header("host", &self.address) };
        let request = request.body(Full::new(Bytes::copy_from_slice(body))).unwrap();
        within("a response", sender.send_request(request)).await.unwrap()
    }

    fn post(&self, method: &str) -> http::request::Builder {
        Request::post(format!("/bbq.v1.{method}"))
            .header("content-type", "application/json")
            .header("authorization", format!("Bearer {}", self.token))
    }

    async fn call(&self, method: &str, request: &Value) -> (StatusCode, Value) {
        json(self.send(self.post(method), request.to_string().as_bytes()).await).await
    }

    async fn watch(&self, request: &Value) -> Response<Incoming> {
        let request = request.to_string();
        let length = u32::try_from(request.len()).unwrap().to_be_bytes();
        let body = [&[0], &length[..], request.as_bytes()].concat();
        let mut post = self.post("AdminService/WatchStats");
        post.headers_mut().unwrap().insert("content-type", "application/connect+json".parse().unwrap());
        self.send(post, &body).await
    }
}

async fn json(response: Response<Incoming>) -> (StatusCode, Value) {
    let status = response.status();
    let body = within("the response body", response.into_body().collect()).await.unwrap().to_bytes();
    (status, serde_json::from_slice(&body).unwrap_or_else(|error| panic!("{status}: {error}: {body:?}")))
}

/// Reads the next Connect envelope of a stream and returns its flags and JSON.
async fn envelope(stream: &mut Incoming, read: &mut Vec<u8>) -> (u8, Value) {
    loop {
        if let Some((head, rest)) = read.split_first_chunk::<5>() {
            let length = usize::try_from(u32::from_be_bytes(head[1..].try_into().unwrap())).unwrap();
            if rest.len() >= length {
                let found = (head[0], serde_json::from_slice(&rest[..length]).unwrap());
                read.drain(..5 + length);
                return found;
            }
        }
        let frame = within("an envelope", stream.frame()).await.expect("the stream continues").unwrap();
        read.extend_from_slice(&frame.into_data().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_is_served_with_security_headers_and_no_other_files() {
    let page = Page::start(&[]).await;
    let response = page.send(Request::get("/"), b"").await;
    assert_eq!(response.status(), 200);
    let headers = response.headers();
    assert_eq!(headers["content-type"], "text/html; charset=utf-8");
    assert!(headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'self'"));
    assert_eq!(
        (&headers["x-content-type-options"], &headers["referrer-policy"]),
        (&"nosniff".parse().unwrap(), &"no-referrer".parse().unwrap())
    );
    let tag = headers["etag"].clone();
    let html = response.into_body().collect().await.unwrap().to_bytes();
    assert!(html.starts_with(b"<!doctype html>"));
    let again = page.send(Request::get("/").header("if-none-match", tag), b"").await;
    assert_eq!(again.status(), 304);
    for path in ["/nothing.js", "/../Cargo.toml", "/%2e%2e/Cargo.toml"] {
        assert_eq!(page.send(Request::get(path), b"").await.status(), 404, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_json_in_both_directions() {
    let page = Page::start(&[]).await;
    let (status, _) = page.call("AdminService/CreateQueue", &json!({ "name": "jobs" })).await;
    assert_eq!(status, 200);
    let publish =
        json!({ "queue": "jobs", "messages": [{ "body": "aGVsbG8=", "attributes": { "a": "b" } }] });
    let (status, reply) = page.call("QueueService/Publish", &publish).await;
    assert_eq!(status, 200, "{reply}");
    let (_, peeked) = page.call("AdminService/PeekMessages", &json!({ "queue": "jobs" })).await;
    let message = &peeked["messages"][0];
    assert_eq!(message["sequence"], "1", "64-bit integers are JSON strings");
    assert_eq!(message["message"], publish["messages"][0]);
    assert_eq!(message["state"], "MESSAGE_STATE_READY");

    let (status, error) = page.call("AdminService/GetQueue", &json!({ "name": "nope" })).await;
    assert_eq!((status.as_u16(), &error["code"]), (404, &"not_found".into()));
    assert!(error["message"].as_str().unwrap().contains("nope"), "{error}");
    assert_eq!(error["details"][0]["type"], "google.rpc.ErrorInfo");
    assert_eq!(error["details"][0]["debug"]["reason"], "QUEUE_NOT_FOUND");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_is_json_in_envelopes_and_ends_with_its_browser() {
    let page = Page::start(&[]).await;
    let client = page.server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let mut stream = page.watch(&json!({ "interval": "0.1s" })).await.into_body();
    let mut read = Vec::new();
    for _ in 0..2 {
        let (flags, report) = envelope(&mut stream, &mut read).await;
        assert_eq!((flags, &report["queues"][0]["queue"]), (0, &"jobs".into()));
    }
    let streams = async || {
        let (_, metrics) = page.server.get("/metrics").await;
        let line = metrics.lines().find(|line| line.starts_with("bbq_streams{transport=\"web\"}")).unwrap();
        line.rsplit(' ').next().unwrap().to_owned()
    };
    assert_eq!(streams().await, "1");
    drop(stream);
    eventually("the stream has ended", async || (streams().await == "0").then_some(())).await;

    let mut failing = page.watch(&json!({ "queue": "nope" })).await.into_body();
    let (flags, end) = envelope(&mut failing, &mut read).await;
    assert_eq!((flags, &end["error"]["code"]), (2, &"not_found".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_tab_requeues_its_messages() {
    let page = Page::start(&[]).await;
    let client = page.server.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    client.publish("jobs", "x").await.unwrap();
    let mut post = page.post("QueueService/Subscribe");
    post.headers_mut().unwrap().insert("content-type", "application/connect+json".parse().unwrap());
    let body = br#"{"queue":"jobs"}"#;
    let request = [&[0, 0, 0, 0, u8::try_from(body.len()).unwrap()], &body[..]].concat();
    let mut stream = page.send(post, &request).await.into_body();
    let (_, delivered) = envelope(&mut stream, &mut Vec::new()).await;
    assert_eq!(delivered["deliveries"][0]["message"]["body"], "eA==", "{delivered}");
    page.server.until_counts("jobs", 0, 1).await;
    drop(stream);
    page.server.until_counts("jobs", 1, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn web_calls_need_the_same_permissions() {
    let mut page = Page::start(&[]).await;
    let created =
        page.server.run(&["token", "create", "seer", "--grant", "consume:jobs", "--json"]).await.json();
    page.token = created[0]["secret"].as_str().unwrap().to_owned();
    let (status, error) = page.call("AdminService/CreateQueue", &json!({ "name": "jobs" })).await;
    assert_eq!((status.as_u16(), &error["code"]), (403, &"permission_denied".into()));
    page.token = "wrong".to_owned();
    // Authentication fails before the body is parsed.
    for request in [&b"{}"[..], b"nonsense"] {
        let (status, error) = json(page.send(page.post("AdminService/ListQueues"), request).await).await;
        assert_eq!((status.as_u16(), &error["code"]), (401, &"unauthenticated".into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_request_is_rejected_with_the_reason() {
    let page =
        Page::start(&["--set", "limits.request_bytes=65536", "--set", "limits.message_bytes=1024"]).await;
    let assert_rejected = async |request: http::request::Builder, body: &[u8], code: &str, expected: &str| {
        let (status, error) = json(page.send(request, body).await).await;
        assert!(!status.is_success());
        assert_eq!(error["code"], code, "{error}");
        assert!(error["message"].as_str().unwrap().contains(expected), "{error}");
    };
    let list = || page.post("AdminService/ListQueues");
    assert_rejected(
        page.post("AdminService/Nothing"),
        b"{}",
        "unimplemented",
        "/bbq.v1.AdminService/Nothing",
    )
    .await;
    assert_rejected(list(), b"{", "invalid_argument", "line 1").await;
    assert_rejected(list(), b"{\"nothing\": 1}", "invalid_argument", "nothing").await;
    assert_rejected(list(), &[b' '; 70_000], "resource_exhausted", "limits.request_bytes").await;
    assert_rejected(
        list().header("connect-timeout-ms", "soon"),
        b"{}",
        "invalid_argument",
        "connect-timeout-ms",
    )
    .await;
    assert_rejected(list().header("bbq-attempt", "first"), b"{}", "invalid_argument", "bbq-attempt").await;
    assert_rejected(
        list().header("origin", "http://evil.example"),
        b"{}",
        "permission_denied",
        "evil.example",
    )
    .await;
    assert_rejected(list().header("host", "evil.example"), b"{}", "permission_denied", "tls.names").await;
    let mut text = list();
    text.headers_mut().unwrap().insert("content-type", "text/plain".parse().unwrap());
    assert_eq!(page.send(text, b"{}").await.status(), 415);
    assert_eq!(page.send(Request::options("/bbq.v1.AdminService/ListQueues"), b"").await.status(), 405);
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_timeout_ms_sets_the_deadline() {
    let page = Page::start(&[]).await;
    page.server.client().await.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let request = page.post("QueueService/Receive").header("connect-timeout-ms", "50");
    let (status, error) = json(page.send(request, br#"{"queue":"jobs","wait":"20s"}"#).await).await;
    assert_eq!((status.as_u16(), &error["code"]), (504, &"deadline_exceeded".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_forwards_web_calls_to_the_leader() {
    let web = ["--set", "web.listen=127.0.0.1:0"];
    let leader = Setup::new().admitting().start().await;
    let client = leader.client().await;
    client.create_queue("jobs", QueueSettings::default()).await.unwrap();
    let follower = Setup::new().args(&web).joining(&leader).start().await;
    let page = Page::of(follower, leader.profile().token.unwrap()).await;
    let (status, queue) = page.call("AdminService/GetQueue", &json!({ "name": "jobs" })).await;
    assert_eq!((status.as_u16(), &queue["queue"]["name"]), (200, &"jobs".into()), "{queue}");
    let mut stream = page.watch(&json!({})).await.into_body();
    assert_eq!(envelope(&mut stream, &mut Vec::new()).await.1["queues"][0]["queue"], "jobs");
    let (status, error) = json(page.send(page.post("AdminService/GetQueue"), b"nonsense").await).await;
    assert_eq!((status.as_u16(), &error["code"]), (400, &"invalid_argument".into()), "{error}");

    // An HTTP/2 server closes a connection on which it has received about a hundred empty DATA frames.
    for call in 0..250 {
        let (status, body) = page.call("AdminService/GetServer", &json!({})).await;
        assert_eq!(status, 200, "call {call}: {body}");
    }
}

/// Runs `bbq web` against the page's server, and returns the code in the address.
async fn login_code(page: &Page, ca_of: &Server, token: &str) -> String {
    let cli = Cli::new(&["web", "--no-open"])
        .env("BBQ_URL", &format!("https://{}", page.server.address))
        .env("BBQ_CA_FILE", ca_of.data().join("ca.pem").to_str().unwrap())
        .env("BBQ_TOKEN", token);
    let printed = cli.run().await.ok();
    assert!(!printed.contains(token), "{printed}");
    printed.trim().strip_prefix(&format!("http://{}/#code=", page.address)).expect(&printed).to_owned()
}

impl Page {
    /// Posts an empty message with `secret` as the bearer.
    async fn post_as(&self, secret: &str, path: &str) -> (StatusCode, Value) {
        let request = Request::post(path).header("content-type", "application/json");
        json(self.send(request.header("authorization", format!("Bearer {secret}")), b"{}").await).await
    }

    async fn redeem(&self, code: &str) -> String {
        let (_, reply) = self.post_as(code, "/login").await;
        reply["session"].as_str().unwrap_or_else(|| panic!("{reply}")).to_owned()
    }
}

const GET_SERVER: &str = "/bbq.v1.AdminService/GetServer";

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_lines_of_a_login_identify_the_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let page = Page::start(&[&format!("--set=audit.file={}", file.path().display())]).await;
    page.redeem(&login_code(&page, &page.server, &page.token).await).await;
    for call in ["CreateWebLogin", "WebLogin"] {
        let line = eventually("the audit line", async || {
            let text = std::fs::read_to_string(&file).unwrap();
            let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            lines.find(|line| line["call"] == call)
        })
        .await;
        assert!(line["token_id"].as_str().is_some_and(|id| page.token.contains(id)), "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_code_works_once_and_its_session_cannot_create_credentials() {
    let page = Page::start(&[]).await;
    let code = login_code(&page, &page.server, &page.token).await;
    assert_eq!(page.post_as(&code, GET_SERVER).await.0, 401, "a code is not a token");
    assert_eq!(page.post_as(&page.token, "/login").await.0, 401, "a token is not a code");
    let session = page.redeem(&code).await;
    assert_eq!(page.post_as(&session, GET_SERVER).await.1["tokenName"], "admin");
    assert_eq!(page.post_as(&session, "/bbq.v1.ClusterService/GetCluster").await.0, 200);
    for method in ["AdminService/CreateToken", "AdminService/RotateToken", "ClusterService/RotateCa"] {
        assert_eq!(page.post_as(&session, &format!("/bbq.v1.{method}")).await.0, 403, "{method}");
    }
    let renewal = page.post_as(&session, "/bbq.v1.AdminService/CreateWebLogin").await;
    assert_eq!(renewal.0, 403, "it cannot renew itself");
    let elsewhere =
        Client::connect_lazily(&page.server.profile_of(Some(&session), Transport::Http2)).unwrap();
    assert!(elsewhere.get_server().await.is_err() && elsewhere.create_web_login().await.is_err());

    assert_eq!(page.post_as(&code, "/login").await.0, 401);
    assert_eq!(page.post_as(&session, GET_SERVER).await.0, 401, "a stolen code ends its session");
    let session = page.redeem(&login_code(&page, &page.server, &page.token).await).await;
    page.post_as(&session, "/logout").await;
    assert_eq!(page.post_as(&session, GET_SERVER).await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_on_a_follower_works_only_there_and_ends_with_its_token() {
    let web = ["--set", "web.listen=127.0.0.1:0"];
    let server = Setup::new().args(&web).admitting().start().await;
    let admin_token = server.profile().token.unwrap();
    let leader = Page::of(server, admin_token).await;
    let setup = Setup::new().args(&web).joining(&leader.server);
    let follower = Page::of(setup.start().await, String::new()).await;
    let created =
        leader.server.run(&["token", "create", "seer", "--grant", "consume", "--json"]).await.json();
    let code = login_code(&follower, &leader.server, created[0]["secret"].as_str().unwrap()).await;
    assert_eq!(leader.post_as(&code, "/login").await.0, 401);
    let session = follower.redeem(&code).await;
    assert_eq!(follower.post_as(&session, GET_SERVER).await.1["tokenName"], "seer");
    assert_eq!(leader.post_as(&session, GET_SERVER).await.0, 401);
    leader.server.run(&["token", "revoke", created[0]["id"].as_str().unwrap()]).await.ok();
    assert_eq!(follower.post_as(&session, GET_SERVER).await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_web_command_guesses_no_address() {
    let error = Server::start().await.run(&["web"]).await.error_line();
    assert!(error.contains("web.listen"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_million_empty_objects_are_refused_before_they_are_built() {
    let page = Page::start(&[]).await;
    page.server.run(&["queue", "create", "q"]).await.ok();
    let flood = format!(r#"{{"queue":"q\"","messages":[{}{{}}]}}"#, "{},".repeat(1_000_000));
    let (_, error) = json(page.send(page.post("QueueService/Publish"), flood.as_bytes()).await).await;
    assert!(error["message"].as_str().unwrap().contains("more than 100000 fields"), "{error}");
    let messages = vec![json!({ "attributes": { "a": ",".repeat(200) } }); 1000];
    let (status, reply) =
        page.call("QueueService/Publish", &json!({ "queue": "q", "messages": messages })).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_reads_only_after_its_upload_gets_the_refusal() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    const LENGTH: usize = 8 << 20;
    let page = Page::start(&[]).await;
    let mut tcp = TcpStream::connect(&page.address).await.unwrap();
    let request = format!(
        "POST /bbq.v1.QueueService/Publish HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: {LENGTH}\r\n\r\n{}",
        " ".repeat(LENGTH)
    );
    tcp.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    within("the response", tcp.read_to_string(&mut response)).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 401"), "{response}");
}
