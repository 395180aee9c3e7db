//! Admits only browser requests that name this server and come from its own page.
//!
//! Another site can point its name to this machine (DNS rebinding). Its page could then read the answers.
//! On loopback, the host name that the browser asked for reveals this. Elsewhere the certificate does.

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Method, Request, Uri};
use tonic::Status;

use crate::service::status::foreign_page;

/// The names under which browsers may ask.
#[derive(Clone, Debug)]
pub struct Guard {
    on_loopback: bool,
    names: Vec<String>,
}

impl Guard {
    /// Lets in who asks for one of `names`, besides the usual ones of a listener on loopback or elsewhere.
    #[must_use]
    pub fn new(on_loopback: bool, names: Vec<String>) -> Self {
        Self { on_loopback, names }
    }

    /// Whether this request may be answered.
    pub(super) fn admit<B>(&self, request: &Request<B>) -> Result<(), Status> {
        let asked = request.uri().authority().cloned().or_else(|| authority(request.headers(), &HOST));
        let Some(asked) = asked else {
            return Err(foreign_page("the request names no host; send the header `host`".to_owned()));
        };
        if self.on_loopback && !is_loopback(asked.host()) && !self.knows(asked.host()) {
            return Err(foreign_page(format!(
                "this server does not go by the name {:?}; ask for localhost, or add the name to tls.names",
                asked.host()
            )));
        }
        let Some(origin) = request.headers().get(ORIGIN).filter(|_| *request.method() == Method::POST) else {
            return Ok(());
        };
        let from = origin.to_str().ok().and_then(|origin| origin.parse::<Uri>().ok());
        let from = from.as_ref().and_then(Uri::authority);
        if from.is_some_and(|from| *from == asked || self.knows(from.host())) {
            return Ok(());
        }
        Err(foreign_page(format!(
            "a page of {origin:?} may not call this server; open the server's own page, or add that name to tls.names"
        )))
    }

    fn knows(&self, host: &str) -> bool {
        self.names.iter().any(|name| name.eq_ignore_ascii_case(bare(host)))
    }
}

fn authority(headers: &HeaderMap, name: &HeaderName) -> Option<Authority> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

fn is_loopback(host: &str) -> bool {
    let host = bare(host);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}

/// A host without the brackets of IPv6.
fn bare(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(guard: &Guard, host: &str, origin: Option<&str>) -> bool {
        let mut request = Request::post("/bbq.v1.AdminService/ListQueues").header(HOST, host);
        if let Some(origin) = origin {
            request = request.header(ORIGIN, origin);
        }
        guard.admit(&request.body(()).unwrap()).is_ok()
    }

    #[test]
    fn a_name_that_points_to_loopback_is_not_enough() {
        let guard = Guard::new(true, vec!["queue.example".to_owned()]);
        for host in ["localhost:6791", "127.0.0.1:6791", "[::1]:6791", "queue.example"] {
            assert!(admits(&guard, host, None), "{host}");
        }
        for host in ["evil.example:6791", "localhost.evil.example", "10.0.0.1", ""] {
            assert!(!admits(&guard, host, None), "{host}");
        }
        assert!(admits(&Guard::new(false, Vec::new()), "10.0.0.1:6791", None), "its certificate tells");
    }

    #[test]
    fn only_the_servers_own_page_may_call_it() {
        let guard = Guard::new(true, vec!["queue.example".to_owned()]);
        let host = "localhost:6791";
        assert!(admits(&guard, host, Some("http://localhost:6791")));
        assert!(
            admits(&guard, host, Some("https://queue.example")),
            "a proxy may name this machine its own way"
        );
        for origin in ["http://evil.example", "http://localhost:8080", "null", ""] {
            assert!(!admits(&guard, host, Some(origin)), "{origin}");
        }
    }
}
