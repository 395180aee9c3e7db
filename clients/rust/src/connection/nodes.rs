//! The list of known nodes, and the order in which to try them.
//!
//! The addresses in the client's profile are always kept, and come first in the list. With discovery, the
//! addresses from response headers follow. They are replaced whenever a node advertises a different list.

use http::HeaderValue;

use super::target::Target;

/// The maximum number of addresses taken from a header.
const LEARNED_MAX: usize = 16;

pub(super) struct Nodes {
    configured: Vec<Target>,
    learned: Vec<Target>,
    /// The header value that `learned` was parsed from.
    advertised: Option<HeaderValue>,
    /// The index in `all()` of the node that is in use, or else of the one to try first.
    index: usize,
}

impl Nodes {
    pub(super) fn new(configured: Vec<Target>) -> Self {
        Self { configured, learned: Vec::new(), advertised: None, index: 0 }
    }

    pub(super) fn count(&self) -> usize {
        self.configured.len() + self.learned.len()
    }

    /// All nodes, in the order in which to try them.
    pub(super) fn in_order(&self) -> Vec<Target> {
        self.all().cycle().skip(self.index).take(self.count()).cloned().collect()
    }

    /// Puts the node with this URL first.
    pub(super) fn start_at(&mut self, url: &str) {
        let index = self.all().position(|target| target.url == url);
        self.index = index.unwrap_or(0);
    }

    /// Puts the first node last.
    pub(super) fn advance(&mut self) {
        self.index = (self.index + 1) % self.count();
    }

    /// Replaces the learned addresses with the comma-separated `host:port` in `advertised`.
    pub(super) fn learn(&mut self, advertised: &HeaderValue) {
        if self.advertised.as_ref() == Some(advertised) {
            return;
        }
        let first_url = self.all().nth(self.index).map_or_default(|target| target.url.clone());
        let addresses = advertised.to_str().unwrap_or_default().split(',').take(LEARNED_MAX).map(str::trim);
        let configured = &self.configured;
        self.learned = addresses
            .filter_map(|address| configured.first()?.with_address(address))
            .filter(|learned| !configured.iter().any(|target| target.has_same_address(learned)))
            .collect();
        self.advertised = Some(advertised.clone());
        self.start_at(&first_url);
    }

    fn all(&self) -> impl Iterator<Item = &Target> + Clone {
        self.configured.iter().chain(&self.learned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Pem, Profile};

    fn nodes(url: &str) -> Nodes {
        let self_signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let profile = Profile { ca: Some(Pem::Inline(self_signed.cert.pem())), ..Profile::new(url) };
        Nodes::new(Target::all(&profile).unwrap())
    }

    fn urls(nodes: &Nodes) -> Vec<String> {
        nodes.in_order().into_iter().map(|target| target.url).collect()
    }

    #[test]
    fn learned_addresses_follow_the_configured_ones_and_the_newest_list_wins() {
        let mut nodes = nodes("https://a,https://b:7");
        nodes.learn(&HeaderValue::from_static("a:6789,b:7,c:1,d:1"));
        assert_eq!(urls(&nodes), ["https://a", "https://b:7", "https://c:1", "https://d:1"]);
        nodes.start_at("https://c:1");
        nodes.advance();
        nodes.learn(&HeaderValue::from_static("[::1]:1, d:1,no address,"));
        assert_eq!(urls(&nodes), ["https://d:1", "https://a", "https://b:7", "https://[::1]:1"]);
        nodes.learn(&HeaderValue::from_static(""));
        assert_eq!(urls(&nodes), ["https://a", "https://b:7"]);
        let many: Vec<_> = (1..100).map(|port| format!("c:{port}")).collect();
        nodes.learn(&HeaderValue::try_from(many.join(",")).unwrap());
        assert_eq!(nodes.count(), 2 + LEARNED_MAX);
    }

    #[test]
    fn a_client_without_tls_learns_no_addresses() {
        let mut nodes = nodes("http://127.0.0.1:1");
        nodes.learn(&HeaderValue::from_static("c:1"));
        assert_eq!(urls(&nodes), ["http://127.0.0.1:1"]);

        let profile = Profile { allow_plaintext: true, ..Profile::new("http://bbq:6788") };
        let mut nodes = Nodes::new(Target::all(&profile).unwrap());
        nodes.learn(&HeaderValue::from_static("c:1"));
        assert_eq!(urls(&nodes), ["http://bbq:6788"]);
    }
}
