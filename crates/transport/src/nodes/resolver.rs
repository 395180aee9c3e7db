//! Resolves the host names of other nodes, so that slow or failing DNS cannot stop a cluster.
//!
//! Invariants:
//! - Only the first use of a name waits for a look-up. Later uses get the last known addresses at once, and
//!   start a look-up in the background.
//! - A failed look-up never replaces known addresses. A stale address is harmless, because the peer must
//!   prove its key.
//! - At most one look-up per name is running.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};

/// The minimum time between the end of a look-up and the start of the next one for the same name.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A look-up that takes longer is logged.
const SLOW_LOOKUP: Duration = Duration::from_secs(2);
/// The minimum time between two warnings about the same name.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The last known socket addresses of each `host:port`.
pub type ResolvedNames = BTreeMap<String, Vec<SocketAddr>>;

/// A blocking look-up of `host:port`.
type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A cache of name look-ups. Clones share it.
#[derive(Clone)]
pub struct Resolver {
    lookup: Arc<Lookup>,
    names: watch::Sender<BTreeMap<String, Name>>,
}

#[derive(Default)]
struct Name {
    addresses: Vec<SocketAddr>,
    /// Why the last look-up failed.
    error: String,
    is_running: bool,
    finished_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Default for Resolver {
    /// A resolver that asks the operating system.
    fn default() -> Self {
        Self::new(Arc::new(|name: &str| Ok(name.to_socket_addrs()?.collect())))
    }
}

impl Resolver {
    pub(super) fn new(lookup: Arc<Lookup>) -> Self {
        Self { lookup, names: watch::Sender::default() }
    }

    /// Adds addresses from before a restart, for the names that have none yet.
    pub fn restore(&self, resolved: &ResolvedNames) {
        self.names.send_modify(|names| {
            for (name, addresses) in resolved {
                let known = &mut names.entry(name.clone()).or_default().addresses;
                if known.is_empty() {
                    known.clone_from(addresses);
                }
            }
        });
    }

    /// The last known addresses of `name`; `None` if it was never resolved or is an IP address.
    #[must_use]
    pub fn last_known(&self, name: &str) -> Option<Vec<SocketAddr>> {
        self.names.borrow().get(name).map(|name| name.addresses.clone()).filter(|known| !known.is_empty())
    }

    /// The addresses of `name` (`host:port`). Cancel safe.
    pub(super) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }
        self.refresh(name);
        let mut names = self.names.subscribe();
        let must_wait = |state: &Name| state.is_running && state.addresses.is_empty();
        let names = names.wait_for(|names| !names.get(name).is_some_and(must_wait)).await;
        match names.map_err(io::Error::other)?.get(name) {
            Some(state) if !state.addresses.is_empty() => Ok(state.addresses.clone()),
            state => {
                let error = state.map_or("", |state| state.error.as_str());
                Err(io::Error::other(format!("cannot resolve {name}: {error}")))
            }
        }
    }

    /// Starts a look-up, unless one is running or has just finished.
    fn refresh(&self, name: &str) {
        let is_due = self.names.send_if_modified(|names| {
            let state = names.entry(name.to_owned()).or_default();
            let is_fresh = state.finished_at.is_some_and(|at| at.elapsed() < REFRESH_INTERVAL);
            !is_fresh && !std::mem::replace(&mut state.is_running, true)
        });
        if is_due {
            tokio::spawn(self.clone().look_up(name.to_owned()));
        }
    }

    async fn look_up(self, name: String) {
        let (reply, mut result) = oneshot::channel();
        let lookup = Arc::clone(&self.lookup);
        let host = name.clone();
        // Not `spawn_blocking`, because the runtime would wait for a hanging look-up at exit. If the thread
        // cannot start, `reply` is dropped and the look-up fails.
        _ = std::thread::Builder::new().name("resolver".into()).spawn(move || _ = reply.send(lookup(&host)));
        let result = match timeout(SLOW_LOOKUP, &mut result).await {
            Ok(result) => result,
            Err(_) => {
                self.warn(&name, &format!("takes more than {} s", SLOW_LOOKUP.as_secs()));
                result.await
            }
        };
        let result = match result {
            Ok(Ok(addresses)) if addresses.is_empty() => Err("the name has no address".to_owned()),
            Ok(result) => result.map_err(|error| error.to_string()),
            Err(_) => Err("cannot start a thread".to_owned()),
        };
        if let Err(error) = &result {
            self.warn(&name, &format!("failed ({error})"));
        }
        self.names.send_modify(|names| {
            let state = names.entry(name).or_default();
            (state.is_running, state.finished_at) = (false, Some(Instant::now()));
            match result {
                // DNS servers rotate their answers, which is no change.
                Ok(addresses) if is_same_set(&addresses, &state.addresses) => {}
                Ok(addresses) => state.addresses = addresses,
                Err(error) => state.error = error,
            }
        });
    }

    fn warn(&self, name: &str, problem: &str) {
        let is_due = self.names.send_if_modified(|names| {
            let warned_at = &mut names.entry(name.to_owned()).or_default().warned_at;
            let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
            if is_due {
                *warned_at = Some(Instant::now());
            }
            is_due
        });
        match self.last_known(name) {
            _ if !is_due => {}
            Some(addresses) => tracing::warn!(
                ?addresses,
                "the name look-up of {name} {problem}; using its last known addresses. Check DNS"
            ),
            None => {
                tracing::warn!("the name look-up of {name} {problem}, and no address is known. Check DNS");
            }
        }
    }
}

fn is_same_set(a: &[SocketAddr], b: &[SocketAddr]) -> bool {
    a.iter().all(|address| b.contains(address)) && b.iter().all(|address| a.contains(address))
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, mpsc};

    use futures_util::FutureExt as _;

    use super::*;

    const NAME: &str = "node:1";

    /// A resolver whose look-ups hang until the test sends their result.
    fn scripted() -> (Resolver, mpsc::Sender<io::Result<Vec<SocketAddr>>>) {
        let (sender, results) = mpsc::channel();
        let results = Mutex::new(results);
        let lookup = move |_: &str| results.lock().unwrap().recv().unwrap_or_else(|_| Ok(Vec::new()));
        (Resolver::new(Arc::new(lookup)), sender)
    }

    fn host(host: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([192, 0, 2, host], 1))]
    }

    async fn finish_lookup(resolver: &Resolver) {
        resolver.names.subscribe().wait_for(|names| !names[NAME].is_running).await.unwrap();
        tokio::time::advance(REFRESH_INTERVAL).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_known_addresses_serve_while_look_ups_hang_or_fail_and_a_change_is_picked_up() {
        let (resolver, results) = scripted();
        resolver.restore(&[(NAME.to_owned(), host(1))].into());
        let at_once = || resolver.resolve(NAME).now_or_never().unwrap().unwrap();
        assert_eq!(at_once(), host(1));
        tokio::time::sleep(SLOW_LOOKUP * 2).await;
        assert!(resolver.names.borrow()[NAME].warned_at.is_some());
        assert_eq!(at_once(), host(1));
        results.send(Err(io::Error::other("no server"))).unwrap();
        finish_lookup(&resolver).await;
        assert_eq!(at_once(), host(1));
        results.send(Ok(host(2))).unwrap();
        finish_lookup(&resolver).await;
        assert_eq!(at_once(), host(2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_use_of_a_name_waits_for_its_look_up_however_slow() {
        let (resolver, results) = scripted();
        results.send(Err(io::Error::other("no server"))).unwrap();
        assert_eq!(resolver.resolve(NAME).await.unwrap_err().to_string(), "cannot resolve node:1: no server");
        finish_lookup(&resolver).await;
        let answer_late = async {
            tokio::time::sleep(Duration::from_secs(30)).await;
            results.send(Ok(host(1))).unwrap();
        };
        assert_eq!(tokio::join!(resolver.resolve(NAME), answer_late).0.unwrap(), host(1));
    }
}
