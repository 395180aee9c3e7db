//! The list of known nodes, and the order in which to try them.
//!
//! The addresses in the client's profile are always kept, and come first in the list. After them come the
//! addresses learned from response headers, which are replaced whenever a node advertises a different list.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use http::{HeaderMap, HeaderValue};

use super::target::Target;
use crate::{Error, Profile};

/// The response header that names the leader. It is empty if the node cannot reach one.
const LEADER_HEADER: &str = "bbq-leader";
/// The response header that lists all nodes, as comma-separated `host:port`.
const NODES_HEADER: &str = "bbq-nodes";
/// The maximum number of addresses taken from `NODES_HEADER`.
const LEARNED_MAX: usize = 16;

pub(crate) struct Nodes(Mutex<NodeList>);

struct NodeList {
    configured: Vec<Arc<Target>>,
    learned: Vec<Arc<Target>>,
    /// The header value that `learned` was parsed from.
    advertised: Option<HeaderValue>,
    /// The index in `all()` of the node to try first.
    first_index: usize,
    has_connected: bool,
}

impl Nodes {
    pub(crate) fn new(profile: &Profile) -> Result<Self, Error> {
        let configured = Target::all(profile)?.into_iter().map(Arc::new).collect();
        let list = NodeList {
            configured,
            learned: Vec::new(),
            advertised: None,
            first_index: 0,
            has_connected: false,
        };
        Ok(Self(Mutex::new(list)))
    }

    /// All nodes, in the order in which to try them.
    pub(crate) fn in_order(&self) -> Vec<Arc<Target>> {
        let list = self.list();
        let mut all: Vec<_> = list.all().cloned().collect();
        all.rotate_left(list.first_index);
        all
    }

    /// Records a connection to `target`, which future connection attempts then try first.
    pub(crate) fn record_connected(&self, target: &Target) {
        let mut list = self.list();
        list.first_index = list.index_of(&target.url).unwrap_or(0);
        list.has_connected = true;
    }

    /// Whether any node has ever been reached.
    pub(crate) fn has_connected(&self) -> bool {
        self.list().has_connected
    }

    /// Makes future connection attempts start at the node after `lost`.
    pub(crate) fn try_last(&self, lost: &Target) {
        let mut list = self.list();
        let next = list.index_of(&lost.url).map_or(0, |index| index + 1);
        list.first_index = next % list.all().count();
    }

    /// Reads the cluster headers of a response from `node`. Returns whether the next call needs a new
    /// connection.
    pub(crate) fn process_cluster_headers(&self, node: &Target, headers: &HeaderMap) -> bool {
        // A client that can fail over to other nodes uses a shorter idle timeout. The timeout of an open
        // connection cannot be changed, so discovering a cluster requires a new connection.
        let discovered_cluster = headers.get(NODES_HEADER).is_some_and(|advertised| self.learn(advertised));
        let is_leaderless =
            headers.get(LEADER_HEADER).is_some_and(HeaderValue::is_empty) && self.in_order().len() > 1;
        if is_leaderless {
            self.try_last(node);
        }
        discovered_cluster || is_leaderless
    }

    /// Replaces the learned addresses. Returns true if the client knew only one node and now knows more.
    fn learn(&self, advertised: &HeaderValue) -> bool {
        let mut list = self.list();
        if list.advertised.as_ref() == Some(advertised) {
            return false;
        }
        let knew_one_node = list.all().count() == 1;
        list.learn(advertised);
        knew_one_node && !list.learned.is_empty()
    }

    fn list(&self) -> MutexGuard<'_, NodeList> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NodeList {
    fn all(&self) -> impl Iterator<Item = &Arc<Target>> {
        self.configured.iter().chain(&self.learned)
    }

    fn index_of(&self, url: &str) -> Option<usize> {
        self.all().position(|target| target.url == url)
    }

    fn learn(&mut self, advertised: &HeaderValue) {
        let first_url = self.all().nth(self.first_index).map(|target| target.url.clone());
        let addresses = advertised.to_str().unwrap_or_default().split(',').take(LEARNED_MAX).map(str::trim);
        let configured = &self.configured;
        self.learned = addresses
            .filter_map(|address| configured.first()?.with_address(address))
            .filter(|learned| !configured.iter().any(|target| target.has_same_address(learned)))
            .map(Arc::new)
            .collect();
        self.advertised = Some(advertised.clone());
        if !self.learned.is_empty() {
            self.configured.iter_mut().for_each(|target| Arc::make_mut(target).use_cluster_timeout());
        }
        self.first_index = first_url.and_then(|url| self.index_of(&url)).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pem;

    fn nodes(url: &str) -> Nodes {
        let self_signed = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        Nodes::new(&Profile { ca: Some(Pem::Inline(self_signed.cert.pem())), ..Profile::new(url) }).unwrap()
    }

    fn urls(nodes: &Nodes) -> Vec<String> {
        nodes.in_order().iter().map(|target| target.url.clone()).collect()
    }

    #[test]
    fn learned_addresses_follow_the_configured_ones_and_the_newest_list_wins() {
        let nodes = nodes("https://a,https://b:7");
        nodes.learn(&HeaderValue::from_static("a:6789,b:7,c:1,d:1"));
        assert_eq!(urls(&nodes), ["https://a", "https://b:7", "https://c:1", "https://d:1"]);
        nodes.try_last(&nodes.in_order()[2]);
        nodes.learn(&HeaderValue::from_static("[::1]:1, d:1,no address,"));
        assert_eq!(urls(&nodes), ["https://d:1", "https://a", "https://b:7", "https://[::1]:1"]);
        nodes.learn(&HeaderValue::from_static(""));
        assert_eq!(urls(&nodes), ["https://a", "https://b:7"]);
        let many: Vec<_> = (1..100).map(|port| format!("c:{port}")).collect();
        nodes.learn(&HeaderValue::try_from(many.join(",")).unwrap());
        assert_eq!(nodes.in_order().len(), 2 + LEARNED_MAX);
    }

    #[test]
    fn a_client_without_tls_learns_no_addresses() {
        let nodes = nodes("http://127.0.0.1:1");
        nodes.learn(&HeaderValue::from_static("c:1"));
        assert_eq!(urls(&nodes), ["http://127.0.0.1:1"]);
    }
}
