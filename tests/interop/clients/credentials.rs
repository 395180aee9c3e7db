//! Credentials that are renewed late: every client's worker outlasts a token or certificate file that is
//! revoked, expired, missing, empty or half written, and goes on once the file is good.
//!
//! Nothing shows when a client has read a broken file, so each state lasts for [`STATE_DURATION`]. On a slow
//! machine a client may miss a state, which makes the test weaker but cannot fail it.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bbq_client::proto::{Grant, Permission, QueueStats};
use bbq_client::{Client, Profile};
use bbq_harness::authority::{CertificateAuthority, HOUR};
use bbq_harness::{Process, Server, Setup, eventually};
use futures_util::future::join_all;

use super::Language;

/// The longest pause between a client's retries.
const STATE_DURATION: Duration = Duration::from_secs(2);

/// One client on one transport, with a queue of its own.
struct Subject {
    language: &'static Language,
    transport: &'static str,
    queue: String,
}

/// A scripted worker.
struct Worker {
    process: Process,
    admin: Client,
    queue: String,
}

/// Each client on each of its transports.
async fn subjects() -> Vec<Subject> {
    let mut subjects = Vec::new();
    for language in super::prepared().await {
        for &transport in language.transports {
            subjects.push(Subject { language, transport, queue: format!("{}-{transport}", language.name) });
        }
    }
    subjects
}

impl Worker {
    async fn spawn(server: &Server, subject: &Subject, profile: &Profile) -> Self {
        let Subject { language, transport, queue } = subject;
        let admin = server.client().await;
        for name in [queue.clone(), format!("{queue}-out")] {
            admin.ensure_queue(name).await.unwrap();
        }
        let path = file(server, &format!("{queue}.toml"));
        profile.save(&path).unwrap();
        let mut command = language.scripted(transport, queue, 1);
        command.env("BBQ_PROFILE", path);
        Self { process: Process::spawn(command), admin, queue: queue.clone() }
    }

    /// Publishes a job, and sees it through to its ack.
    async fn works(&mut self) {
        let sequence = self.admin.publish(&self.queue, "job").await.unwrap().sequence;
        self.process.stdout.contains(&format!("start {sequence} ")).await;
        self.process.write(format!("{sequence} ok\n").as_bytes()).await;
        self.until("the ack", |stats| stats.ready + stats.leased == 0).await;
    }

    async fn until(&self, what: &str, condition: impl Fn(&QueueStats) -> bool) {
        let holds = async || self.admin.get_queue(&self.queue).await.unwrap().stats.filter(&condition);
        eventually(&format!("{}: {what}", self.queue), holds).await;
    }

    async fn outlasts(&mut self, state: &str) {
        tokio::time::sleep(STATE_DURATION).await;
        assert_eq!(self.process.try_wait(), None, "{}: it ended when its credential was {state}", self.queue);
    }

    /// Breaks `file` in each way, and then writes `good` into it. A call and the worker must wait for that.
    async fn outlasts_a_broken_file(&mut self, file: &Path, good: &str) {
        std::fs::remove_file(file).unwrap();
        self.outlasts("missing").await;
        std::fs::write(file, "").unwrap();
        self.outlasts("empty").await;
        std::fs::write(file, &good[..good.len() / 2]).unwrap();
        self.process.write(b"publish late 1\n").await;
        self.outlasts("half written").await;
        std::fs::write(file, good).unwrap();
        let printed = self.process.stdout.until("the call's result", |text| text.contains(" late")).await;
        assert!(printed.contains("published late"), "{}: {printed}", self.queue);
        self.works().await;
        let log = self.process.stderr.until("a warning", |log| log.lines().any(|line| line != "ready")).await;
        assert!(!log.contains(good), "{}: it logged its credential", self.queue);
    }
}

fn file(server: &Server, name: &str) -> PathBuf {
    server.data().with_file_name(name)
}

/// Creates a token, and returns its id and its secret.
async fn create_token(admin: &Client) -> (String, String) {
    let grant = Grant { permission: Permission::Admin.into(), queue_pattern: String::new() };
    let (token, secret) = admin.create_token("worker", vec![grant], None).await.unwrap();
    (token.id, secret)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_waits_for_a_token_that_is_renewed_late() {
    let subjects = subjects().await;
    let server = Server::start().await;
    let admin = server.client().await;
    let run = async |subject: &Subject| {
        let path = file(&server, &subject.queue);
        let (id, secret) = create_token(&admin).await;
        std::fs::write(&path, secret).unwrap();
        let profile = Profile { token: None, token_file: Some(path.clone()), ..server.profile() };
        let mut worker = Worker::spawn(&server, subject, &profile).await;
        worker.works().await;

        // The old token expires at the end of the overlap.
        server.run(&["token", "rotate", &id, "--overlap=1s"]).await.ok();
        worker.until("its stream has ended", |stats| stats.consumers == 0).await;
        worker.outlasts("expired").await;
        let (id, secret) = create_token(&admin).await;
        std::fs::write(&path, secret).unwrap();
        worker.works().await;

        admin.revoke_token(&id).await.unwrap();
        worker.until("its stream has ended", |stats| stats.consumers == 0).await;
        worker.outlasts("revoked").await;
        worker.outlasts_a_broken_file(&path, &create_token(&admin).await.1).await;
    };
    join_all(subjects.iter().map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_waits_for_a_certificate_that_is_renewed_late() {
    let subjects = subjects().await;
    let ca = CertificateAuthority::new("ours");
    let trust = [ca.set("tls.client_ca", "ca.pem"), ca.set("tls.client_crl", "crl.pem")];
    let server = Setup::new().args(&[&trust[0], &trust[1]]).start().await;
    server.run(&["token", "create", "worker", "--for", "worker.example.com", "--grant", "admin"]).await.ok();
    // Only the newest revocation list counts, so each must name the other workers' certificates too.
    let revoked = RefCell::new(Vec::new());
    let run = async |subject: &Subject| {
        let name = &subject.queue;
        let serial = ca.issue(name, "worker.example.com", HOUR);
        let profile = ca.with_certificate(name, Profile { token: None, ..server.profile() });
        let mut worker = Worker::spawn(&server, subject, &profile).await;
        worker.works().await;

        // It expires within a second, while the worker still uses the other one.
        ca.issue(&format!("{name}-expired"), "worker.example.com", Duration::ZERO);
        revoked.borrow_mut().push(serial);
        ca.revoke(&revoked.borrow());
        worker.until("its connection has ended", |stats| stats.consumers == 0).await;
        worker.outlasts("revoked").await;
        std::fs::rename(ca.path(&format!("{name}-expired")), ca.path(name)).unwrap();
        worker.outlasts("expired").await;
        ca.issue("good", "worker.example.com", HOUR);
        let good = std::fs::read_to_string(ca.path("good")).unwrap();
        worker.outlasts_a_broken_file(&ca.path(name), &good).await;
    };
    join_all(subjects.iter().map(run)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_worker_ends_if_its_token_was_never_accepted_or_cannot_be_renewed() {
    let languages = super::prepared().await;
    let server = Server::start().await;
    let admin = server.client().await;
    let wrong = file(&server, "wrong");
    std::fs::write(&wrong, "wrong").unwrap();
    let run = async |&language: &&'static Language| {
        let subject =
            |purpose| Subject { language, transport: "auto", queue: format!("{}-{purpose}", language.name) };
        let profile = Profile { token: None, token_file: Some(wrong.clone()), ..server.profile() };
        let mut worker = Worker::spawn(&server, &subject("never-accepted"), &profile).await;
        assert!(!worker.process.wait().await.success(), "{}", worker.queue);

        let (id, secret) = create_token(&admin).await;
        let profile = Profile { token: Some(secret), ..server.profile() };
        let mut worker = Worker::spawn(&server, &subject("literal"), &profile).await;
        worker.works().await;
        admin.revoke_token(&id).await.unwrap();
        assert!(!worker.process.wait().await.success(), "{}", worker.queue);
    };
    join_all(languages.iter().map(run)).await;
}
