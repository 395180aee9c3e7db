//! Makes connections. One attempt tries every node, every address of its name, and both HTTP versions,
//! staggered as in RFC 8305. [`Dialer`] starts fresh attempts at a steady pace, because the retransmissions
//! of QUIC and TCP back off, and would notice late that a server is back.
//!
//! Invariants:
//! - Each attempt resolves the names and reads the certificates again.
//! - With [`Transport::Auto`], HTTP/3 has a head start at each address.
//! - If an attempt fails everywhere, its error is the one that says most about the cause.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::credentials::TlsSettings;
use super::established::Connection;
use super::nodes::Nodes;
use super::socket::Socket;
use super::target::{Address, Target};
use super::{h2, h3};
use crate::error::{describe_certificate_rejection, is_client_certificate_expired};
use crate::{Error, Transport};

/// How long a handshake runs alone before the next one starts too: HTTP/2, the next address or the next node.
const HEAD_START: Duration = Duration::from_millis(300);
/// How much longer HTTP/3 may take after HTTP/2 has failed.
const HTTP3_GRACE: Duration = Duration::from_secs(1);
/// The timeout of one handshake, and of resolving a name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time between attempts in the first `QUICK_PERIOD` of an outage, and afterwards, in milliseconds.
const QUICK_INTERVAL_MS: RangeInclusive<u64> = 350..=480;
const SLOW_INTERVAL_MS: RangeInclusive<u64> = 1_500..=1_950;
const QUICK_PERIOD: Duration = Duration::from_secs(30);
/// How many attempts run at once, which bounds the number of sockets.
const ATTEMPTS_MAX: usize = 4;
/// How often a new connection is checked for the server's first bytes.
const REPLY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A new connection and the node that it leads to.
pub(super) struct Dialed {
    pub(super) transport: Connection,
    pub(super) node: Arc<Target>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Connect,
    /// To replace a silent connection. The server must have been heard on the new one, which HTTP/2 without
    /// TLS does not prove by connecting: the kernel accepts connections for a frozen process.
    Replace,
}

/// The overlapping attempts of one outage.
pub(super) struct Dialer {
    /// With the time of their start, oldest first.
    attempts: Vec<(Instant, BoxFuture<'static, Result<Dialed, Error>>)>,
    created_at: Instant,
    /// When the next attempt is due. `None` before the first.
    due_at: Option<Instant>,
}

pub(super) enum Event {
    /// It is time to call [`Dialer::start`].
    Due,
    Failed {
        started_at: Instant,
        error: Error,
    },
    Connected(Dialed),
}

impl Dialer {
    pub(super) fn new() -> Self {
        Self { attempts: Vec::new(), created_at: Instant::now(), due_at: None }
    }

    pub(super) fn has_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    pub(super) fn start(&mut self, nodes: &Arc<Nodes>, purpose: Purpose) {
        self.push(connect_to_any(Arc::clone(nodes), purpose).boxed());
    }

    fn push(&mut self, attempt: BoxFuture<'static, Result<Dialed, Error>>) {
        if self.attempts.len() == ATTEMPTS_MAX {
            // The oldest attempt stays, so that a slow handshake or a long list of addresses can finish.
            drop(self.attempts.remove(1));
        }
        self.attempts.push((Instant::now(), attempt));
    }

    /// Drives the attempts until one ends or the next one is due. Cancel safe.
    pub(super) async fn next(&mut self) -> Event {
        if let Some(due_at) = self.due_at {
            tokio::select! {
                biased;
                event = poll_fn(|cx| self.poll_attempts(cx)) => return event,
                () = sleep_until(due_at) => {}
            }
        }
        let interval =
            if self.created_at.elapsed() < QUICK_PERIOD { QUICK_INTERVAL_MS } else { SLOW_INTERVAL_MS };
        self.due_at = Some(Instant::now() + Duration::from_millis(rand::random_range(interval)));
        Event::Due
    }

    fn poll_attempts(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        let ended = self.attempts.iter_mut().enumerate().find_map(|(index, (_, attempt))| {
            let Poll::Ready(result) = attempt.poll_unpin(cx) else { return None };
            Some((index, result))
        });
        let Some((index, result)) = ended else { return Poll::Pending };
        let (started_at, _) = self.attempts.remove(index);
        Poll::Ready(result.map_or_else(|error| Event::Failed { started_at, error }, Event::Connected))
    }
}

/// Connects to `node` over HTTP/3, whatever its transport setting.
pub(super) async fn connect_over_http3(node: Arc<Target>) -> Result<Dialed, Error> {
    let transport = connect_to_node(&node, Transport::Http3).await?;
    Ok(Dialed { transport, node })
}

/// One attempt, with the nodes in their current order.
async fn connect_to_any(nodes: Arc<Nodes>, purpose: Purpose) -> Result<Dialed, Error> {
    let attempts: Vec<_> = nodes.in_order().into_iter().map(|node| connect_for(purpose, node)).collect();
    first_success(attempts).await.map_err(|errors| {
        // Callers do not retry a certificate error, and one misconfigured node must not end a client that has
        // been working, just because the other nodes are restarting.
        let may_recover =
            nodes.has_connected() && !errors.iter().all(|error| matches!(error, Error::Certificate { .. }));
        match most_telling(errors) {
            Error::Certificate { url, reason } if may_recover => Error::Connect { url, reason },
            error => error,
        }
    })
}

async fn connect_for(purpose: Purpose, node: Arc<Target>) -> Result<Dialed, Error> {
    let transport = connect_to_node(&node, node.transport).await?;
    if purpose == Purpose::Replace {
        let first_reply = async {
            while transport.traffic().heard == 0 {
                sleep(REPLY_CHECK_INTERVAL).await;
            }
            Ok(())
        };
        with_timeout(&node, "TCP", first_reply).await?;
    }
    Ok(Dialed { transport, node })
}

async fn connect_to_node(node: &Target, transport: Transport) -> Result<Connection, Error> {
    match &node.address {
        Address::Tls { host, port, certificates } => {
            let peers = resolve(node, host, *port).await?;
            let tls = &certificates.current();
            let attempts: Vec<_> =
                peers.into_iter().map(|peer| TlsPeer { node, host, peer, tls }.connect(transport)).collect();
            first_success(attempts).await.map_err(most_telling)
        }
        Address::Loopback { host, port } => {
            let peers = resolve(node, host, *port).await?;
            let attempts: Vec<_> =
                peers.into_iter().map(|peer| connect_http2(node, Socket::connect_tcp(peer))).collect();
            first_success(attempts).await.map_err(most_telling)
        }
        Address::Unix { path } => connect_http2(node, Socket::connect_unix(path)).await,
    }
}

/// The addresses of `host`, in the order in which to try them.
async fn resolve(node: &Target, host: &str, port: u16) -> Result<Vec<SocketAddr>, Error> {
    let cause = match timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((host, port))).await {
        Ok(Ok(addresses)) => return Ok(alternate_families(addresses.collect())),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response from the resolver within {} s", CONNECT_TIMEOUT.as_secs()),
    };
    Err(Error::Connect { url: node.url.clone(), reason: format!("cannot resolve {host}: {cause}") })
}

/// Alternates IPv6 and IPv4, starting with the resolver's first choice (RFC 8305 §4), so that a family that
/// does not work costs one head start.
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_family = addresses.first().map(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| Some(address.is_ipv6()) == first_family);
    let mut ranked: Vec<_> =
        preferred.into_iter().enumerate().chain(others.into_iter().enumerate()).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

/// Starts each attempt `HEAD_START` after the previous one, or as soon as one fails. Returns the first
/// success, or all errors.
async fn first_success<T, F: Future<Output = Result<T, Error>>>(attempts: Vec<F>) -> Result<T, Vec<Error>> {
    let mut untried = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        running.extend(untried.next());
        tokio::select! {
            ended = running.next() => match ended {
                Some(Ok(success)) => return Ok(success),
                Some(Err(error)) => errors.push(error),
                None => return Err(errors),
            },
            () = sleep(HEAD_START), if untried.len() > 0 => {}
        }
    }
}

/// One address of a node that speaks TLS.
#[derive(Clone, Copy)]
struct TlsPeer<'a> {
    node: &'a Target,
    /// The name that the certificate must have.
    host: &'a str,
    peer: SocketAddr,
    tls: &'a TlsSettings,
}

impl TlsPeer<'_> {
    async fn connect(self, transport: Transport) -> Result<Connection, Error> {
        match transport {
            Transport::Http3 => self.connect_http3().await,
            Transport::Http2 => self.connect_http2().await,
            Transport::Auto => self.race_http3_and_http2().await,
        }
    }

    async fn connect_http3(self) -> Result<Connection, Error> {
        let connecting =
            h3::Connection::connect(self.node, self.host, self.peer, Arc::clone(&self.tls.http3));
        Ok(Connection::Http3(Arc::new(with_timeout(self.node, "UDP", connecting).await?)))
    }

    async fn connect_http2(self) -> Result<Connection, Error> {
        connect_http2(self.node, Socket::connect_tls(self.peer, self.host, &self.tls.http2)).await
    }

    /// Races HTTP/3, with a head start, against HTTP/2. The first to connect wins.
    async fn race_http3_and_http2(self) -> Result<Connection, Error> {
        let mut http3 = pin!(self.connect_http3());
        let mut http2 = pin!(self.connect_http2());
        let http3_result = match timeout(HEAD_START, &mut http3).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = &mut http3 => result,
                result = &mut http2 => {
                    let Err(http2_error) = result else { return result };
                    return match timeout(HTTP3_GRACE, http3).await {
                        Ok(result) => result.map_err(|error| most_telling(vec![http2_error, error])),
                        Err(_) => Err(http2_error),
                    };
                }
            },
        };
        let Err(http3_error) = http3_result else { return http3_result };
        http2.await.map_err(|error| most_telling(vec![error, http3_error]))
    }
}

async fn connect_http2(
    node: &Target,
    socket: impl Future<Output = io::Result<Socket>>,
) -> Result<Connection, Error> {
    with_timeout(node, "TCP", h2::Connection::connect(node, socket)).await.map(Connection::Http2)
}

/// The error that says most about the cause; among equals, the first.
fn most_telling(errors: Vec<Error>) -> Error {
    let rank = |error: &Error| match error {
        Error::Connect { reason, .. } => {
            // From the least telling: this host lacks the address family, silence, a name that is not there,
            // a closed port. Anything else comes from a peer that answered.
            let lowercase = reason.to_lowercase();
            ["address family", "cannot assign", "network is unreachable", "no response", "resolve", "refused"]
                .iter()
                .position(|cause| lowercase.contains(cause))
                .unwrap_or(usize::MAX - 1)
        }
        _ => usize::MAX,
    };
    errors.into_iter().rev().max_by_key(rank).unwrap_or_else(|| Error::internal("the server has no address"))
}

/// Applies the connect timeout to `attempt`, and adds a hint to its error.
async fn with_timeout<T>(
    target: &Target,
    protocol: &str,
    attempt: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let result = timeout(CONNECT_TIMEOUT, attempt).await.unwrap_or_else(|_| {
        Err(Error::Connect {
            url: target.url.clone(),
            reason: format!("no response over {protocol} within {} s", CONNECT_TIMEOUT.as_secs()),
        })
    });
    result.map_err(|error| match error {
        Error::Connect { url, reason } => {
            let reason_with_hint =
                describe_certificate_rejection(&reason).unwrap_or_else(|| with_hint(&reason, protocol));
            if is_certificate_error(&reason) && !is_client_certificate_expired(&reason) {
                Error::Certificate { url, reason: reason_with_hint }
            } else {
                Error::Connect { url, reason: reason_with_hint }
            }
        }
        error => error,
    })
}

/// Whether `reason` describes a certificate error.
fn is_certificate_error(reason: &str) -> bool {
    let lowercase = reason.to_lowercase();
    ["certificate", "unknownissuer", "unknown issuer"].iter().any(|word| lowercase.contains(word))
}

fn with_hint(reason: &str, protocol: &str) -> String {
    let lowercase = reason.to_lowercase();
    if lowercase.contains("refused") || lowercase.contains("no such file") {
        let cause =
            if lowercase.contains("refused") { "connection refused" } else { "there is no such socket" };
        format!("{cause}; is the server running? start it with `bbq serve`")
    } else if lowercase.contains("certificate expired") {
        format!("{reason}; renew the server's certificate, or check this machine's clock")
    } else if is_certificate_error(reason) {
        format!(
            "{reason}; the CA (BBQ_CA_FILE, or the profile's `ca`) did not sign this server's certificate, \
             or the certificate is not valid for this host"
        )
    } else if lowercase.contains("invalidcontenttype") {
        "the server at that address does not speak TLS; is it the right port?".to_owned()
    } else if lowercase.contains("no response") && protocol == "UDP" {
        format!("{reason}; is the server running there? if UDP is blocked, use transport = \"auto\"")
    } else if lowercase.contains("no response") {
        format!("{reason}; is the server running there?")
    } else {
        reason.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_errors_get_a_hint() {
        let refused = "cannot connect: Connection refused (os error 111)";
        assert_eq!(
            with_hint(refused, "TCP"),
            "connection refused; is the server running? start it with `bbq serve`"
        );
        assert!(
            with_hint("No such file or directory (os error 2)", "TCP")
                .starts_with("there is no such socket; ")
        );
        assert!(with_hint("no response over UDP within 5 s", "UDP").contains("transport = \"auto\""));
        assert!(with_hint("no response over TCP within 5 s", "TCP").contains("is the server running"));
        assert!(with_hint("invalid peer certificate: UnknownIssuer", "TCP").contains("`ca`"));
        assert_eq!(with_hint("something else", "TCP"), "something else");
    }

    fn unreachable(reason: &str) -> Error {
        Error::Connect { url: "https://h".into(), reason: reason.into() }
    }

    #[test]
    fn the_error_that_says_most_wins_in_any_order() {
        let ascending = [
            unreachable("Network is unreachable (os error 101)"),
            unreachable("no response over UDP within 5 s"),
            unreachable("connection refused"),
            unreachable("the server at that address does not speak TLS"),
            Error::Certificate { url: "https://h".into(), reason: "UnknownIssuer".into() },
        ];
        for pair in ascending.windows(2) {
            assert_eq!(most_telling(pair.to_vec()), pair[1]);
            assert_eq!(most_telling(pair.iter().rev().cloned().collect()), pair[1]);
        }
    }

    #[test]
    fn address_families_take_turns() {
        let parse = |list: &str| list.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<_>>();
        assert_eq!(
            alternate_families(parse("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4")),
            parse("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3")
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_costs_a_head_start_and_a_refusing_one_nothing() {
        let started_at = Instant::now();
        let attempts: Vec<BoxFuture<'_, Result<u8, Error>>> = vec![
            std::future::pending().boxed(),
            async { Err(unreachable("connection refused")) }.boxed(),
            async { Ok(3) }.boxed(),
        ];
        assert_eq!(first_success(attempts).await, Ok(3));
        assert!((HEAD_START..2 * HEAD_START).contains(&started_at.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_start_twice_a_second_at_first_and_the_oldest_may_finish() {
        let mut dialer = Dialer::new();
        let began_at = Instant::now();
        let mut due_at = began_at;
        let mut count = 0;
        let started_at = loop {
            match dialer.next().await {
                Event::Due => {
                    let limit_ms = if due_at - began_at < QUICK_PERIOD { 500 } else { 2_000 };
                    assert!(due_at.elapsed() <= Duration::from_millis(limit_ms));
                    (due_at, count) = (Instant::now(), count + 1);
                    dialer.push(sleep(2 * QUICK_PERIOD).map(|()| Err(unreachable("late"))).boxed());
                    assert!(dialer.attempts.len() <= ATTEMPTS_MAX);
                }
                Event::Failed { started_at, .. } => break started_at,
                Event::Connected(_) => unreachable!(),
            }
        };
        assert_eq!(started_at, began_at);
        assert!(count < 110, "{count} attempts, so they did not slow down");
    }
}
