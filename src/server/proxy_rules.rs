//! Chooses the proxy for an outgoing HTTPS request from the environment, by curl's rules.

use anyhow::Context as _;
use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use ureq::{Proxy, ProxyProtocol};

/// The proxy for `url`. Plain HTTP is allowed only on loopback, so it gets none.
pub(super) fn proxy_for(
    url: &Uri,
    variable: impl Fn(&str) -> Option<String>,
) -> anyhow::Result<Option<Proxy>> {
    let first_set = |names: &[&'static str]| {
        names.iter().find_map(|&name| Some((name, variable(name).filter(|value| !value.is_empty())?)))
    };
    let Some((name, proxy)) = first_set(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]) else {
        return Ok(None);
    };
    let exceptions = first_set(&["no_proxy", "NO_PROXY"]).map_or_default(|(_, hosts)| hosts);
    // The matcher only decides. It would skip a proxy that it cannot parse, and so connect directly.
    if Matcher::builder().https("proxy").no(exceptions).build_lossy().intercept(url).is_none() {
        return Ok(None);
    }
    // ureq is built without SOCKS, and would panic.
    let is_http = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    // The error does not quote the value, which may hold a password.
    Proxy::new(&proxy).ok().filter(is_http).map(Some).with_context(|| {
        format!("{name} must be an HTTP proxy such as http://proxy:3128; to go without it, add the issuer to no_proxy")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_host(url: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        proxy_for(&url.parse().unwrap(), variable).unwrap().map(|proxy| proxy.host().to_owned())
    }

    #[test]
    fn an_exception_covers_its_subdomains_or_its_network() {
        for (exceptions, host, is_direct) in [
            ("corp.test", "login.corp.test", true),
            ("a.test, .CORP.test", "corp.test", true),
            ("corp.test", "evilcorp.test", false),
            ("login.corp.test", "corp.test", false),
            ("10.0.0.0/8", "10.96.0.1:443", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            ("fd00::/8", "[fd00::1]", true),
            ("*", "corp.test", true),
            ("*", "10.96.0.1", true),
        ] {
            let proxy =
                proxy_host(&format!("https://{host}/"), &[("HTTPS_PROXY", "p:1"), ("NO_PROXY", exceptions)]);
            assert_eq!(proxy.is_none(), is_direct, "{exceptions} {host}");
        }
    }

    #[test]
    fn a_proxy_that_cannot_be_used_is_named_without_its_password() {
        for value in ["socks5://me:secret@proxy:1080", "socks4a://proxy", "http://me:secret@"] {
            let variable = |name: &str| (name == "all_proxy").then(|| value.to_owned());
            let error = proxy_for(&Uri::from_static("https://corp.test"), variable).unwrap_err().to_string();
            assert!(
                error.contains("all_proxy must be an HTTP proxy") && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[test]
    fn the_most_specific_variable_wins_and_lower_case_comes_first() {
        let all =
            [("https_proxy", "a:1"), ("HTTPS_PROXY", "b:1"), ("ALL_PROXY", "c:1"), ("http_proxy", "d:1")];
        let chosen = [0, 1, 2, 3].map(|first| proxy_host("https://corp.test", &all[first..]));
        assert_eq!(chosen.each_ref().map(Option::as_deref), [Some("a"), Some("b"), Some("c"), None]);
        assert_eq!(proxy_host("http://localhost", &all), None);
    }
}
