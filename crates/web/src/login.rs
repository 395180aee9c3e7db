//! One-time login codes for `bbq web`, and the sessions that the page gets for them.
//!
//! `bbq web` asks a node for a code over the authenticated API. The page sends it to that node's web listener
//! and gets a session. For each call of the session, the listener substitutes the credentials with which the
//! code was requested, so their grants, limits, expiry and revocation apply, on a follower too.
//!
//! Invariants:
//! - The browser never sees those credentials, and a session cannot create others.
//! - Codes and sessions exist only in this process's memory, and only its web listener accepts them. Whoever
//!   takes the port after the process has ended gets nothing of value.
//! - A code works once. A second use means that it was stolen, and ends its session (RFC 6749 §4.1.2).

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bbq_api::local::{LocalClient, decode, encode};
use bbq_api::proto::CreateWebLoginResponse;
use bbq_api::reason::Reason;
use bbq_auth::tokens::token_id_of;
use bbq_telemetry::audit::{AuditEntry, AuditLog, Class};
use bbq_transport::{PeerInfo, Transport};
use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, Either};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::server::TcpConnectInfo;
use tower_service::Service;

const CODE_LIFETIME: Duration = Duration::from_secs(60);
const SESSION_LIFETIME: Duration = Duration::from_secs(3600);
/// The maximum number of codes and sessions. Beyond it, the token name with the most loses its oldest.
const LOGINS_MAX: usize = 128;

const CODE_PREFIX: &str = "bbqc_";
const SESSION_PREFIX: &str = "bbqs_";

const CREATE_WEB_LOGIN: &str = "/bbq.v1.AdminService/CreateWebLogin";

/// The codes and sessions of one web listener.
pub struct Logins {
    /// The listener's address; `None` if it is disabled.
    address: Option<SocketAddr>,
    /// The paths of the calls that a session may not make.
    forbidden: Vec<&'static str>,
    audit: Option<Arc<AuditLog>>,
    /// Oldest first.
    logins: Mutex<Vec<Login>>,
}

/// The SHA-256 of a code or a session's secret.
type SecretHash = [u8; 32];

struct Login {
    code: SecretHash,
    /// Set once the code has been used.
    session: Option<SecretHash>,
    token_name: String,
    authorization: HeaderValue,
    expires_at: Instant,
    ended: CancellationToken,
}

impl Login {
    fn credentials(&self) -> Credentials<'_> {
        Credentials { token_name: &self.token_name, authorization: &self.authorization }
    }
}

/// An authenticated token, as the audit log names it.
#[derive(Clone, Copy)]
struct Credentials<'a> {
    token_name: &'a str,
    authorization: &'a HeaderValue,
}

impl<'a> Credentials<'a> {
    /// `None` for a JWT.
    fn token_id(self) -> Option<&'a str> {
        token_id_of(self.authorization.to_str().ok()?.rsplit(' ').next()?)
    }
}

impl Drop for Login {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

/// The session that a call belongs to.
pub(super) struct Session {
    expires_at: Instant,
    ended: CancellationToken,
}

impl Session {
    /// Cuts a response off when the session ends.
    pub(super) fn limit(self, body: Body) -> Body {
        let ended = timeout_at(self.expires_at, self.ended.cancelled_owned());
        Body::new(StreamBody::new(BodyStream::new(body).take_until(ended)))
    }
}

impl Logins {
    /// `address` is that of the web listener, if there is one. Sessions cannot call the `forbidden` paths.
    #[must_use]
    pub fn new(
        address: Option<SocketAddr>,
        forbidden: Vec<&'static str>,
        audit: Option<Arc<AuditLog>>,
    ) -> Self {
        Self { address, forbidden, audit, logins: Mutex::default() }
    }

    /// The logins that have not expired.
    fn current(&self) -> MutexGuard<'_, Vec<Login>> {
        let mut logins = self.logins.lock().unwrap_or_else(PoisonError::into_inner);
        logins.retain(|login| Instant::now() < login.expires_at);
        logins
    }

    fn create_code(&self, token_name: String, authorization: HeaderValue) -> String {
        let mut logins = self.current();
        if logins.len() >= LOGINS_MAX {
            let mut counts = HashMap::<&str, usize>::new();
            for login in logins.iter() {
                *counts.entry(&login.token_name).or_default() += 1;
            }
            let most = counts.values().max();
            if let Some(oldest) = logins.iter().position(|login| counts.get(&*login.token_name) == most) {
                logins.remove(oldest);
            }
        }
        let code = generate(CODE_PREFIX);
        let expires_at = Instant::now() + CODE_LIFETIME;
        let ended = CancellationToken::new();
        logins.push(Login { code: hash(&code), session: None, token_name, authorization, expires_at, ended });
        code
    }

    /// Exchanges the request's bearer code for the secret of a session. Fails with `BAD_TOKEN`.
    pub(super) fn redeem<B>(&self, request: &Request<B>) -> Result<String, Status> {
        let code = bearer_hash(request, CODE_PREFIX);
        let peer = peer_address(request);
        let mut logins = self.current();
        let Some(index) = logins.iter().position(|login| Some(login.code) == code) else {
            self.record(Class::Unauthenticated, "WebLogin", None, peer);
            let problem = "the login code is unknown, or older than a minute; run `bbq web` again";
            return Err(Reason::BadToken.status(problem));
        };
        if logins[index].session.is_some() {
            self.record(Class::Denied, "WebLogin", Some(logins.remove(index).credentials()), peer);
            let problem =
                "the login code was used before, so its session has been ended; run `bbq web` again";
            return Err(Reason::BadToken.status(problem));
        }
        let login = &mut logins[index];
        let secret = generate(SESSION_PREFIX);
        (login.session, login.expires_at) = (Some(hash(&secret)), Instant::now() + SESSION_LIFETIME);
        self.record(Class::Read, "WebLogin", Some(login.credentials()), peer);
        Ok(secret)
    }

    /// Ends the request's session, if it has one.
    pub(super) fn log_out<B>(&self, request: &Request<B>) {
        if let Some(session) = bearer_hash(request, SESSION_PREFIX) {
            self.current().retain(|login| login.session != Some(session));
        }
    }

    /// If the request carries a session's secret, replaces that with the credentials behind it. Fails with
    /// `BAD_TOKEN` if the session has ended, and with `PERMISSION_MISSING` for a forbidden call.
    pub(super) fn resolve<B>(&self, request: &mut Request<B>) -> Result<Option<Session>, Status> {
        let Some(session) = bearer_hash(request, SESSION_PREFIX) else { return Ok(None) };
        let logins = self.current();
        let peer = peer_address(request);
        let Some(login) = logins.iter().find(|login| login.session == Some(session)) else {
            self.record(Class::Unauthenticated, "WebLogin", None, peer);
            return Err(Reason::BadToken.status("the session has ended; run `bbq web` again"));
        };
        if let Some(path) = self.forbidden.iter().find(|path| **path == request.uri().path()) {
            let call = path.rsplit('/').next().unwrap_or_default();
            self.record(Class::Denied, call, Some(login.credentials()), peer);
            let problem = format!("a session of the web page cannot call {call}; use the command line");
            return Err(Reason::PermissionMissing.error(problem).with("permission", "admin").into());
        }
        request.headers_mut().insert(AUTHORIZATION, login.authorization.clone());
        Ok(Some(Session { expires_at: login.expires_at, ended: login.ended.clone() }))
    }

    /// Completes a `CreateWebLogin` call, once the leader has accepted it.
    async fn issue(
        &self,
        client: LocalClient,
        request: Request<Body>,
    ) -> Result<CreateWebLoginResponse, Status> {
        let peer = peer_address(&request);
        let host = request.uri().host().map(str::to_owned);
        // A copy, because the original may keep a large buffer of the connection alive.
        let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let authorization = authorization.and_then(|bytes| HeaderValue::from_bytes(bytes).ok());
        let CreateWebLoginResponse { token_name, .. } = client.call(request).await?.unary(decode).await?;
        let Some(address) = self.address else {
            return Err(Reason::MethodNotFound.status("this server has no web page; set web.listen"));
        };
        // A client certificate proves an identity only on its own connection, so it gets no code.
        let code = authorization.map(|authorization| {
            let credentials = Credentials { token_name: &token_name, authorization: &authorization };
            self.record(Class::Read, "CreateWebLogin", Some(credentials), peer);
            self.create_code(token_name.clone(), authorization)
        });
        Ok(CreateWebLoginResponse {
            url: page_url(address, host.as_deref()),
            code: code.unwrap_or_default(),
            needs_tunnel: address.ip().is_loopback() && peer.is_some_and(|peer| !is_local(peer.ip())),
            token_name,
        })
    }

    fn record(
        &self,
        class: Class,
        call: &str,
        credentials: Option<Credentials<'_>>,
        peer: Option<SocketAddr>,
    ) {
        let Some(audit) = &self.audit else { return };
        let outcome = match class {
            Class::Change | Class::Read => "OK",
            Class::Unauthenticated => "UNAUTHENTICATED",
            Class::Denied | Class::RefusedNode => "PERMISSION_DENIED",
        };
        let peer = peer.map_or_else(|| "unix".to_owned(), |peer| peer.to_string());
        let token = credentials.map(|it| it.token_name);
        let token_id = credentials.and_then(Credentials::token_id);
        audit.write(
            class,
            AuditEntry { token, token_id, peer: &peer, ..AuditEntry::new(audit.now(), call, outcome) },
        );
    }
}

fn generate(prefix: &str) -> String {
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>()))
}

fn hash(secret: &str) -> SecretHash {
    Sha256::digest(secret).into()
}

fn bearer_hash<B>(request: &Request<B>, prefix: &str) -> Option<SecretHash> {
    let secret = request.headers().get(AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?;
    secret.starts_with(prefix).then(|| hash(secret))
}

fn peer_address<B>(request: &Request<B>) -> Option<SocketAddr> {
    request.extensions().get::<TcpConnectInfo>()?.remote_addr
}

/// Whether `ip` is one of this machine's addresses.
fn is_local(ip: IpAddr) -> bool {
    UdpSocket::bind((ip.to_canonical(), 0)).is_ok()
}

/// The URL of the listener at `address`, for a client that has reached this server as `host`.
///
/// Without TLS it names the very address that is bound: `localhost` could lead to another program on `::1`.
fn page_url(address: SocketAddr, host: Option<&str>) -> String {
    let host = host.unwrap_or("localhost");
    let is_dns_name = host != "localhost" && !host.starts_with('[') && host.parse::<IpAddr>().is_err();
    if address.ip().is_loopback() {
        format!("http://{address}")
    } else if address.ip().is_unspecified() || is_dns_name {
        format!("https://{host}:{}", address.port())
    } else {
        format!("https://{address}")
    }
}

/// Adds this node's address and login code to the leader's response to `CreateWebLogin`. Passes all other
/// calls on unchanged.
#[derive(Clone)]
pub struct IssueCodes<S> {
    inner: S,
    logins: Arc<Logins>,
}

impl<S> IssueCodes<S> {
    pub fn new(inner: S, logins: Arc<Logins>) -> Self {
        Self { inner, logins }
    }
}

impl<S> Service<Request<Body>> for IssueCodes<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + Sync + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path() != CREATE_WEB_LOGIN || is_forwarded(&request) {
            return Either::Left(self.inner.call(request));
        }
        let Self { inner, logins } = self.clone();
        Either::Right(Box::pin(async move {
            Ok(logins
                .issue(LocalClient::new(inner), request)
                .await
                .map_or_else(Status::into_http, |login| grpc_response(&login)))
        }))
    }
}

/// Whether another node received the call, and will issue the code.
fn is_forwarded(request: &Request<Body>) -> bool {
    request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.transport == Transport::Node)
}

fn grpc_response(login: &CreateWebLoginResponse) -> Response<Body> {
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let frames = [Frame::data(encode(login)), Frame::trailers(trailers)].map(Ok::<_, Status>);
    let mut response = Response::new(Body::new(StreamBody::new(futures_util::stream::iter(frames))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::BodyExt as _;
    use tokio::time::advance;

    use super::*;

    fn bearing(secret: &str) -> Request<()> {
        Request::post("/a/Call").header(AUTHORIZATION, format!("Bearer {secret}")).body(()).unwrap()
    }

    fn code_for(logins: &Logins, name: &str) -> String {
        logins.create_code(name.to_owned(), HeaderValue::from_static("Bearer token"))
    }

    #[tokio::test(start_paused = true)]
    async fn a_code_and_a_session_expire_and_streams_end_with_their_session() {
        let logins = Logins::new(None, Vec::new(), None);
        let [early, late] = ["a", "a"].map(|name| code_for(&logins, name));
        let secret = logins.redeem(&bearing(&early)).unwrap();
        advance(CODE_LIFETIME).await;
        logins.redeem(&bearing(&late)).unwrap_err();

        let mut request = bearing(&secret);
        let session = logins.resolve(&mut request).unwrap().unwrap();
        assert_eq!(request.headers()[AUTHORIZATION], "Bearer token");
        let endless = futures_util::stream::pending::<Result<Frame<Bytes>, Status>>();
        session.limit(Body::new(StreamBody::new(endless))).collect().await.unwrap();
        assert!(logins.resolve(&mut bearing(&secret)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_codes_is_bounded_and_evicts_only_its_own() {
        let logins = Logins::new(None, Vec::new(), None);
        let honest = code_for(&logins, "honest");
        for _ in 0..2 * LOGINS_MAX {
            code_for(&logins, "flood");
        }
        assert_eq!(logins.current().len(), LOGINS_MAX);
        logins.redeem(&bearing(&honest)).unwrap();
    }

    #[test]
    fn the_url_uses_tls_unless_it_names_the_bound_loopback_address() {
        for (address, host, expected) in [
            ("127.0.0.1:1", "localhost", "http://127.0.0.1:1"),
            ("[::1]:1", "queue.example", "http://[::1]:1"),
            ("0.0.0.0:1", "127.0.0.1", "https://127.0.0.1:1"),
            ("10.0.0.1:1", "queue.example", "https://queue.example:1"),
            ("10.0.0.1:1", "localhost", "https://10.0.0.1:1"),
        ] {
            assert_eq!(page_url(address.parse().unwrap(), Some(host)), expected);
        }
        assert!(is_local("::ffff:127.0.0.1".parse().unwrap()));
    }
}
