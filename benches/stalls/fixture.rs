//! The fixture of a scenario: a server, the probe client, and a connection for the load.

use std::ops::Range;
use std::path::Path;

use bbq_client::proto;
use bbq_harness::raw::Raw;
use bbq_harness::{Server, Setup};

use crate::bulk::{self, IdleConsumer, all};
use crate::publisher::Publisher;

/// The divisor for all sizes, from `BBQ_STALLS_SCALE`.
#[derive(Clone, Copy)]
pub struct Size(usize);

impl Size {
    pub fn from_environment() -> Self {
        let scale = std::env::var("BBQ_STALLS_SCALE").map_or(1, |scale| scale.parse().unwrap());
        assert!(scale > 0, "BBQ_STALLS_SCALE must be at least 1");
        Self(scale)
    }

    pub fn of(self, full: usize) -> usize {
        (full / self.0).max(1)
    }
}

pub struct Fixture {
    /// Declared before `server`, so that it is dropped first.
    pub publisher: Publisher,
    pub server: Server,
    pub raw_client: Raw,
}

impl Fixture {
    /// Starts a server with enough memory for a million leases of one token.
    pub async fn start() -> Self {
        Self::with_memory("8GiB").await
    }

    pub async fn with_memory(memory: &str) -> Self {
        // The system's temporary directory is often a tmpfs, which would take the disk out of the results.
        let parent = std::env::var_os("BBQ_STALLS_DIRECTORY").unwrap_or(env!("CARGO_TARGET_TMPDIR").into());
        std::fs::create_dir_all(&parent).unwrap();
        let setup = Setup::below(Path::new(&parent))
            .args(&["--log-level", "warn", "--set", "store.checkpoint_interval_ms=1000"])
            .args(&["--set", &format!("memory={memory}")]);
        Self::with(setup.start().await).await
    }

    pub async fn with(server: Server) -> Self {
        Self { publisher: Publisher::start(&server), raw_client: Raw::connect(&server).await, server }
    }

    pub async fn create(&self, name: &str, settings: proto::QueueSettings) {
        let request = proto::CreateQueueRequest {
            name: name.to_owned(),
            settings: Some(settings),
            ..Default::default()
        };
        self.raw_client.admin.clone().create_queue(request).await.unwrap();
    }

    /// Creates queues named by [`numbered`], `concurrency` at a time.
    pub async fn create_all(
        &self,
        numbers: Range<usize>,
        settings: &proto::QueueSettings,
        concurrency: usize,
    ) {
        all(concurrency, numbers.map(async |number| self.create(&numbered(number), settings.clone()).await))
            .await;
    }

    /// Creates a queue with `count` small messages, all leased to one connection.
    pub async fn create_held(&self, name: &str, count: usize) -> IdleConsumer {
        self.create(name, proto::QueueSettings::default()).await;
        bulk::fill(&self.raw_client, name, count, || bulk::message("x")).await;
        let token = self.server.profile().token.unwrap();
        let holder = IdleConsumer::start(&self.server, &token, name, count);
        let count = u64::try_from(count).unwrap();
        bulk::until(&self.raw_client, name, |stats| stats.leased == count).await;
        holder
    }
}

pub fn numbered(number: usize) -> String {
    format!("queue-{number:06}")
}
