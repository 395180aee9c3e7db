//! Every client behind a proxy that authorizes calls by method: Envoy's RBAC filter, with the policy of
//! docs/operations/mesh.md or a stricter one, and nginx's 403.

mod programs;

use std::path::PathBuf;
use std::sync::LazyLock;

use bbq_harness::{Process, Server, eventually, pages};
use futures_util::{StreamExt as _, stream};

use super::all_languages::{CONCURRENT_LANGUAGES, STEP_TIMEOUT};
use super::proxy::{Behaviour, Kind, Proxy};
use super::{Language, profile_at};

const PUBLISH: &str = "/bbq.v1.QueueService/Publish";
const SUBSCRIBE: &str = "/bbq.v1.QueueService/Subscribe";
const HEARTBEAT: &str = "/bbq.v1.QueueService/Heartbeat";
const LIST_SCHEDULES: &str = "/bbq.v1.AdminService/ListSchedules";

/// The paths that the page's first AuthorizationPolicy allows.
static DOCUMENTED: LazyLock<Vec<&str>> = LazyLock::new(|| {
    let blocks = pages::marked_blocks(&pages::page("docs/operations/mesh.md"));
    let policy = blocks.into_iter().find(|block| block.text.contains("kind: AuthorizationPolicy")).unwrap();
    let policy: &str = policy.text.leak();
    let words = policy.split([' ', '\n', ',', '[', ']', '"']);
    words.filter(|word| word.starts_with('/')).collect()
});

/// A client, with a server and a proxy of its own.
struct Site {
    language: &'static Language,
    server: Server,
    proxy: Proxy,
    profile: PathBuf,
}

impl Site {
    async fn start(language: &'static Language, kind: Kind) -> Self {
        let server = Server::start().await;
        let proxy = Proxy::start(kind, &server, server.address).await;
        let profile = server.data().with_file_name("proxied.toml");
        profile_at(proxy.address(), &server.profile()).save(&profile).unwrap();
        Self { language, server, proxy, profile }
    }

    /// Builds and starts the client's program of [`programs`], and waits for its first call.
    async fn task_worker(&self) -> Process {
        let source = self.profile.with_file_name("worker");
        std::fs::write(&source, programs::source(self.language.name)).unwrap();
        let mut command = self.language.command("example");
        command.arg(source).env("BBQ_PROFILE", &self.profile);
        let mut worker = Process::spawn(command);
        let has_started = async || (self.proxy.calls("") > 0 || worker.try_wait().is_some()).then_some(());
        tokio::time::timeout(STEP_TIMEOUT, bbq_harness::waiting::poll_until_some(has_started)).await.unwrap();
        worker
    }

    async fn runs_its_task(&self) {
        let worker = self.task_worker().await;
        worker.stdout.contains("sent to 7").await;
        self.server.until_counts("mails", 0, 0).await;
    }

    fn scripted(&self, slots: u32) -> Process {
        let mut command = self.language.scripted("h2", "jobs", slots);
        command.env("BBQ_PROFILE", &self.profile);
        Process::spawn(command)
    }

    /// Asserts that `process` fails with the denial of `path`.
    async fn ends_with_denial(&self, mut process: Process, path: &str) {
        assert!(!process.wait().await.success(), "{}: {process:?}", self.language.name);
        self.assert_names(&process.stderr.text(), path);
    }

    fn assert_names(&self, printed: &str, path: &str) {
        let is_named =
            printed.contains(&format!("denied {path}: ")) && printed.contains("the proxy's policy");
        assert!(is_named, "{}: no denial of {path} in: {printed}", self.language.name);
    }

    async fn assert_called_once(&self, path: &str) {
        let calls =
            eventually("the proxy's log", async || Some(self.proxy.calls(path)).filter(|&calls| calls > 0));
        assert_eq!(calls.await, 1, "{}: the calls of {path}", self.language.name);
    }

    /// The proxy must deny both Publish and Subscribe.
    async fn a_publisher_and_a_worker_fail(&self) {
        let mut publisher = self.scripted(0);
        publisher.write(b"publish 1 1\n").await;
        self.assert_names(&publisher.stdout.contains("\n").await, PUBLISH);
        self.assert_called_once(PUBLISH).await;

        self.ends_with_denial(self.scripted(1), SUBSCRIBE).await;
        self.assert_called_once(SUBSCRIBE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_runs_tasks_under_the_documented_policy() {
    let run = |language: &'static Language| async move {
        let mut site = Site::start(language, Kind::Envoy).await;
        site.proxy.restart(Behaviour::Allow(&DOCUMENTED)).await;
        site.runs_its_task().await;
        let calls = site.proxy.calls(LIST_SCHEDULES);
        assert!(calls <= 1, "{}: {calls} calls of {LIST_SCHEDULES}", language.name);

        // A worker lists schedules only for a warning, so no job may wait for that.
        if matches!(language.name, "python" | "typescript") {
            site.proxy.restart(Behaviour::Unavailable(LIST_SCHEDULES)).await;
            site.runs_its_task().await;
        }
    };
    stream::iter(super::prepared().await).for_each_concurrent(CONCURRENT_LANGUAGES, run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn envoys_denial_fails_at_once_and_names_the_method() {
    let run = |language: &'static Language| async move {
        let mut site = Site::start(language, Kind::Envoy).await;
        // The first enqueue has to create its queue.
        let creation = match language.name {
            "python" | "typescript" => "/bbq.v1.AdminService/CreateQueue",
            _ => "/bbq.v1.AdminService/UpdateQueue",
        };
        site.proxy.restart(Behaviour::Allow(&[PUBLISH])).await;
        site.ends_with_denial(site.task_worker().await, creation).await;
        site.assert_called_once(creation).await;

        site.proxy.restart(Behaviour::Allow(&[HEARTBEAT])).await;
        site.a_publisher_and_a_worker_fail().await;

        site.server.run(&["queue", "create", "jobs"]).await.ok();
        site.server.run(&["publish", "jobs", "job"]).await.ok();
        site.proxy.restart(Behaviour::Allow(&[SUBSCRIBE])).await;
        let mut worker = site.scripted(1);
        worker.stdout.prints("start 1 ").await;
        worker.try_write(b"1 ok\n").await;
        site.ends_with_denial(worker, HEARTBEAT).await;
    };
    stream::iter(super::prepared().await).for_each_concurrent(CONCURRENT_LANGUAGES, run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_403_fails_at_once_and_names_the_method() {
    let run = |language: &'static Language| async move {
        let mut site = Site::start(language, Kind::Nginx).await;
        site.proxy.restart(Behaviour::Answer(403)).await;
        site.a_publisher_and_a_worker_fail().await;
    };
    stream::iter(super::prepared().await).for_each_concurrent(CONCURRENT_LANGUAGES, run).await;
}
