//! Shared by all scenarios: a client, a queue name, the command-line parameters, and helpers that wait.

use std::process::Stdio;
use std::time::Duration;

use bbq_client::proto::{MessageState, PeekedMessage, QueueSettings};
use bbq_client::{Client, Delivery, PageRequest, Profile, SubscribeBuilder, Subscription, Transport};

use crate::{Failure, Outcome};

/// The timeout of every wait.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Anything faster than this cannot have waited for an idle timeout or a connect timeout.
pub const PROMPT: Duration = Duration::from_secs(5);
/// A lease that outlasts every scenario.
pub const LONG_LEASE: Duration = Duration::from_secs(600);

/// The input of a scenario.
pub struct Context {
    pub client: Client,
    pub profile: Profile,
    pub queue: String,
    pub messages: usize,
    pub subscriptions: usize,
}

impl Context {
    /// Parses the command line. Returns the scenario's name and its context.
    pub async fn from_args() -> Result<(String, Self), Failure> {
        let args: Vec<String> = std::env::args().skip(1).collect();
        let value = |name: &str| {
            let at = args.iter().position(|arg| arg == name);
            at.and_then(|at| args.get(at + 1).cloned()).ok_or_else(|| format!("no {name}"))
        };
        let mut profile = Profile::find(None)?;
        profile.transport = match value("--transport")?.as_str() {
            "h3" => Transport::Http3,
            "h2" => Transport::Http2,
            "auto" => profile.transport,
            other => return Err(format!("no transport {other}").into()),
        };
        let context = Self {
            // A worker may start before its server.
            client: Client::connect_lazily(&profile)?,
            profile,
            queue: value("--queue")?,
            messages: value("--messages")?.parse()?,
            subscriptions: value("--subscriptions")?.parse()?,
        };
        Ok((value("--scenario")?, context))
    }

    /// Makes the scenario's queue.
    pub async fn create(&self, settings: QueueSettings) -> Outcome {
        self.client.create_queue(&self.queue, settings).await?;
        Ok(())
    }

    /// A subscription to the scenario's queue, with leases that do not expire during the scenario.
    pub fn subscribe(&self) -> SubscribeBuilder {
        self.client.subscribe(&self.queue).lease_duration(LONG_LEASE)
    }

    /// Publishes the bodies `0` to `count - 1` in one call.
    pub async fn publish_numbers(&self, count: usize) -> Outcome {
        let messages = (0..count).map(|number| number.to_string().into()).collect();
        self.client.publish_all(&self.queue, messages).await?;
        Ok(())
    }

    /// Waits until the queue has exactly these counts.
    pub async fn counts(&self, ready: u64, leased: u64) -> Outcome {
        self.until(&format!("{ready} ready, {leased} leased"), |stats| {
            stats.ready == ready && stats.leased == leased
        })
        .await
    }

    /// Waits until `QUEUE.dead` has `count` messages, and returns them.
    pub async fn dead_letters(&self, count: usize) -> Result<Vec<PeekedMessage>, Failure> {
        let queue = format!("{}.dead", self.queue);
        let polling = async {
            loop {
                let page = PageRequest { size: 1000, ..Default::default() };
                match self.client.peek(&queue, MessageState::Unspecified, page).await {
                    Ok(page) if page.items.len() >= count => return page.items,
                    Ok(_) | Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            }
        };
        tokio::time::timeout(TIMEOUT, polling).await.map_err(|_| format!("never {count} dead letters").into())
    }

    /// Runs another scenario of this runner in a child process, which must succeed. Returns its process id
    /// and its standard error.
    pub async fn child(&self, scenario: &str, variables: &[(&str, &str)]) -> Result<(u32, String), Failure> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        // The first occurrence of a flag counts.
        command.args(["--scenario", scenario]).args(std::env::args().skip(1)).envs(variables.iter().copied());
        let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
        let id = child.id().ok_or("the child has no id")?;
        let output = tokio::time::timeout(2 * TIMEOUT, child.wait_with_output()).await??;
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        expect(output.status.success(), "the child failed", &printed)?;
        Ok((id, printed))
    }

    /// Waits until the queue has `count` consumers.
    pub async fn consumers(&self, count: u64) -> Outcome {
        self.until(&format!("{count} consumers"), |stats| stats.consumers == count).await
    }

    async fn until(&self, what: &str, condition: impl Fn(&bbq_client::proto::QueueStats) -> bool) -> Outcome {
        let mut seen = None;
        let polling = async {
            loop {
                let queue = self.client.get_queue(&self.queue).await?;
                let stats = queue.stats.ok_or("no counts")?;
                if condition(&stats) {
                    return Ok::<_, Failure>(());
                }
                seen = Some(stats);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let result = tokio::time::timeout(TIMEOUT, polling).await;
        result.unwrap_or_else(|_| Err(format!("never {what}, but {seen:?}").into()))
    }
}

/// The next delivery of a subscription.
pub async fn next(subscription: &mut Subscription) -> Result<Delivery, Failure> {
    let next = tokio::time::timeout(TIMEOUT, subscription.next()).await;
    let next = next.map_err(|_| format!("no delivery within {TIMEOUT:?}"))?;
    Ok(next.ok_or("the subscription has ended")??)
}

/// The next `count` deliveries.
pub async fn take(subscription: &mut Subscription, count: usize) -> Result<Vec<Delivery>, Failure> {
    let mut deliveries = Vec::new();
    while deliveries.len() < count {
        deliveries.push(next(subscription).await?);
    }
    Ok(deliveries)
}

/// Like `assert_eq!`, but returns an error.
#[expect(clippy::needless_pass_by_value, reason = "it reads like assert_eq")]
pub fn expect_eq<T: PartialEq + std::fmt::Debug>(what: &str, actual: T, expected: T) -> Outcome {
    if actual == expected { Ok(()) } else { Err(format!("{what} is {actual:?}, not {expected:?}").into()) }
}

/// Like `assert!`, but returns an error that shows `evidence`.
pub fn expect(condition: bool, problem: &str, evidence: &dyn std::fmt::Debug) -> Outcome {
    if condition { Ok(()) } else { Err(format!("{problem}: {evidence:?}").into()) }
}
