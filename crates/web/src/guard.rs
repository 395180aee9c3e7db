//! Checks the `Host` and `Origin` headers against DNS rebinding and cross-site requests.
//!
//! In a rebinding attack, another site points its own name at this machine so that its page can read the
//! responses. On loopback there is no TLS, so the `Host` header is checked. On other addresses the attack
//! fails anyway, because the server's certificate does not match the attacker's name.

use bbq_api::reason::Reason;
use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Method, Request, Uri};
use tonic::Status;

/// The host names and origins that the web listener accepts.
#[derive(Clone, Debug)]
pub struct OriginGuard {
    on_loopback: bool,
    names: Vec<String>,
}

impl OriginGuard {
    /// Accepts `names` both as hosts and as origins. Loopback names are also accepted as hosts, and a
    /// request's own host is also accepted as its origin.
    #[must_use]
    pub fn new(on_loopback: bool, names: Vec<String>) -> Self {
        Self { on_loopback, names }
    }

    /// Fails with `ORIGIN_NOT_ALLOWED` for an unknown host, or a POST from another origin.
    pub(super) fn admit<B>(&self, request: &Request<B>) -> Result<(), Status> {
        let host_header =
            request.uri().authority().cloned().or_else(|| authority_header(request.headers(), &HOST));
        let Some(host_header) = host_header else {
            return Err(Reason::OriginNotAllowed.status("the request has no `host` header"));
        };
        if self.on_loopback
            && !is_loopback(host_header.host())
            && !self.is_configured_name(host_header.host())
        {
            return Err(Reason::OriginNotAllowed.status(format!(
                "the host name {:?} is not allowed; use localhost, or add the name to tls.names",
                host_header.host()
            )));
        }
        if *request.method() != Method::POST {
            return Ok(());
        }
        let Some(origin) = request.headers().get(ORIGIN) else { return Ok(()) };
        let origin_authority = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
        let origin_authority = origin_authority.as_ref().and_then(Uri::authority);
        if origin_authority
            .is_some_and(|authority| *authority == host_header || self.is_configured_name(authority.host()))
        {
            return Ok(());
        }
        Err(Reason::OriginNotAllowed.status(format!(
            "the origin {origin:?} is not allowed; use the server's own page, or add its name to tls.names"
        )))
    }

    fn is_configured_name(&self, host: &str) -> bool {
        self.names.iter().any(|name| name.eq_ignore_ascii_case(strip_brackets(host)))
    }
}

fn authority_header(headers: &HeaderMap, name: &HeaderName) -> Option<Authority> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn is_loopback(host: &str) -> bool {
    let host = strip_brackets(host);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}

/// Strips the brackets from an IPv6 host.
fn strip_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(guard: &OriginGuard, host: &str, origin: Option<&str>) -> bool {
        let mut request = Request::post("/bbq.v1.AdminService/ListQueues").header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        guard.admit(&request.body(()).unwrap()).is_ok()
    }

    #[test]
    fn a_name_that_points_to_loopback_is_not_enough() {
        let guard = OriginGuard::new(true, vec!["queue.example".to_owned()]);
        for host in ["localhost:6791", "127.0.0.1:6791", "[::1]:6791", "queue.example"] {
            assert!(admits(&guard, host, None), "{host}");
        }
        for host in ["evil.example:6791", "localhost.evil.example", "10.0.0.1", ""] {
            assert!(!admits(&guard, host, None), "{host}");
        }
        assert!(admits(&OriginGuard::new(false, Vec::new()), "10.0.0.1:6791", None), "TLS verifies the name");
    }

    #[test]
    fn only_the_servers_own_page_may_call_it() {
        let guard = OriginGuard::new(true, vec!["queue.example".to_owned()]);
        let host = "localhost:6791";
        assert!(admits(&guard, host, Some("http://localhost:6791")));
        assert!(admits(&guard, host, Some("https://queue.example")), "a proxy may rewrite the host");
        for origin in ["http://evil.example", "http://localhost:8080", "null", ""] {
            assert!(!admits(&guard, host, Some(origin)), "{origin}");
        }
    }
}
