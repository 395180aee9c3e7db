//! Tests every client: the scenarios of `clients/conformance/scenarios.md` on each transport, the generated
//! code, the packages and the documented examples.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use bbq_harness::{Server, scaled};
use futures_util::{StreamExt as _, stream};
use tokio::process::Command;

use super::collector::Collector;
use super::{Language, matrix, proxy, root, runner};

/// The timeout for one example, package build or run of buf. It only catches a hang: on a busy machine, the
/// Rust package's dependencies take over ten minutes to compile.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
/// Each language runs three processes. With all languages at once, a JVM on a busy machine can take longer to
/// start than its first call's deadline.
pub const CONCURRENT_LANGUAGES: usize = 2;

#[tokio::test(flavor = "multi_thread")]
async fn every_client_passes_every_scenario_over_every_transport() {
    let scale = super::Scale::chosen();
    let run_language = |language: &'static Language| async move {
        language.prepare().await;
        let mut outcomes = Vec::new();
        for transport in language.tested_transports() {
            outcomes.extend(runner::run_all(language, transport, scale).await);
        }
        outcomes
    };
    let outcomes =
        stream::iter(super::chosen()).map(run_language).buffer_unordered(CONCURRENT_LANGUAGES).concat().await;
    let table = matrix::table(&outcomes);
    println!("{table}");
    let failures: Vec<String> = outcomes
        .iter()
        .filter_map(|outcome| {
            let failure = outcome.failure.as_ref()?;
            Some(format!("{} {} {}: {failure}", outcome.client, outcome.transport, outcome.scenario))
        })
        .collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// See `clients/conformance/values.md`.
#[tokio::test(flavor = "multi_thread")]
async fn values_arrive_equal_or_are_refused_between_every_pair_of_languages() {
    let mut command = super::script_command(&bbq_harness::root().join("tests/interop/clients/values.py"));
    command.args(["--count", scaled("40", "1000")]).stdin(Stdio::null()).kill_on_drop(true);
    for language in super::prepared().await {
        command.arg(language.directory());
    }
    let output = tokio::time::timeout(STEP_TIMEOUT, command.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Keeps `SCENARIOS` in step with the headings of `scenarios.md`.
#[test]
fn the_scenarios_match_the_documentation() {
    let page = std::fs::read_to_string(root().join("clients/conformance/scenarios.md")).unwrap();
    let headings: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("## ")).skip(4).collect();
    assert_eq!(headings, super::SCENARIOS.map(|(name, _)| name));
}

/// Each package is built from its own directory, so it needs exact copies of the licences.
#[test]
fn client_packages_include_the_licences() {
    for package in ["clients/rust", "crates/http3", "clients/python", "clients/go"] {
        for file in ["LICENSE-MIT", "LICENSE-APACHE"] {
            let copy = root().join(package).join(file);
            let text = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
            assert!(text(&copy) == text(&root().join(file)), "{} is not a copy of ./{file}", copy.display());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_code_is_up_to_date() {
    for language in super::chosen() {
        // Cargo and Maven generate the code of these clients during the build.
        if matches!(language.name, "rust" | "java") {
            continue;
        }
        language.prepare().await;
        let regenerated = tempfile::tempdir().unwrap();
        let mut command = Command::new(root().join("clients/generate"));
        command.arg(language.name).arg(regenerated.path()).env("BBQ_CLIENTS_TARGET", super::target());
        command.env("BBQ_TEST_BUF", bbq_harness::pages::tool("buf")).stdin(Stdio::null());
        let output = tokio::time::timeout(STEP_TIMEOUT, command.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{}: {}", language.name, String::from_utf8_lossy(&output.stderr));
        let files = files_below(regenerated.path());
        assert!(!files.is_empty(), "{}: nothing was generated", language.name);
        for file in &files {
            let fresh = regenerated.path().join(file);
            let committed = language.directory().join(file);
            let same = std::fs::read(&committed).ok() == Some(std::fs::read(fresh).unwrap());
            assert!(same, "{} is out of date: run `make generate`", committed.display());
        }
        // Look for stale files that proto/ no longer generates.
        let template = std::fs::read_to_string(language.directory().join("buf.gen.yaml")).unwrap();
        let generated: Vec<&str> =
            template.lines().filter_map(|line| line.trim().strip_prefix("out: ")).collect();
        assert!(files.iter().all(|file| generated.iter().any(|directory| file.starts_with(directory))));
        for directory in generated {
            for file in files_below(&language.directory().join(directory)) {
                let file = Path::new(directory).join(file);
                assert!(
                    files.contains(&file) || is_not_generated(&file),
                    "{} is no longer generated: remove it",
                    language.directory().join(file).display()
                );
            }
        }
    }
}

/// Python's package markers and bytecode live among the generated files.
fn is_not_generated(file: &Path) -> bool {
    file.ends_with("__init__.py") || file.extension().is_some_and(|extension| extension == "pyc")
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(next) = directories.pop() {
        for entry in std::fs::read_dir(&next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                files.push(path.strip_prefix(directory).unwrap().to_owned());
            }
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn the_readme_examples_work() {
    for language in super::chosen() {
        language.prepare().await;
        for example in runner::examples(&language.directory().join("README.md")) {
            run_example(language, "example", &[], &example).await;
        }
    }
}

/// Like [`run_hello`], with a file that holds `example` as the last argument.
async fn run_example(language: &Language, script: &str, args: &[&Path], example: &str) {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("example");
    std::fs::write(&file, example).unwrap();
    run_hello(language, script, &[args, &[&file]].concat()).await;
}

/// Runs a script that gets `hello` from the queue `jobs`.
async fn run_hello(language: &Language, script: &str, args: &[&Path]) {
    let server = Server::start().await;
    server.run(&["queue", "create", "jobs"]).await.ok();
    let (code, printed) = language.script(script, args, Some(&server.profile_path()), STEP_TIMEOUT).await;
    assert_eq!(code, Some(0), "{}: {printed}", language.name);
    assert!(printed.contains("hello"), "{}: {printed}", language.name);
    server.until_counts("jobs", 0, 0).await;
    let jobs = server.client().await.get_queue("jobs").await.unwrap();
    assert!(
        jobs.stats.is_some_and(|stats| stats.consumers == 0),
        "{}: a consumer is still connected",
        language.name
    );
}

/// Runs jobs while workers and the server restart. If `BBQ_CLIENTS_ENVOY` names an Envoy binary, the workers
/// connect through it.
#[tokio::test(flavor = "multi_thread")]
async fn every_job_completes_exactly_once() {
    let jobs = super::Scale::chosen().jobs;
    let proxy = proxy::envoy_binary().map(|_| proxy::Kind::Envoy);
    let run_language = |language| super::work::run(language, jobs, proxy);
    stream::iter(super::prepared().await).for_each_concurrent(CONCURRENT_LANGUAGES, run_language).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_workers_work() {
    for language in super::prepared().await {
        super::work::run_page(language, &root().join("docs/guides/workers.md")).await;
        super::work::run_readme(language).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_unit_tests_of_each_client_pass() {
    let run_language = |language: &'static Language| async move {
        language.prepare().await;
        let args = scaled(vec![Path::new("--quick")], Vec::new());
        let (code, printed) = language.script("unit", &args, None, STEP_TIMEOUT).await;
        assert_eq!(code, Some(0), "{}: {printed}", language.name);
    };
    let languages = super::chosen().into_iter().filter(|language| language.has_own_tests());
    stream::iter(languages).for_each_concurrent(CONCURRENT_LANGUAGES, run_language).await;
}

mod slow {
    use super::*;

    /// Adds each client to a host project that already pins the oldest supported dependencies.
    #[tokio::test(flavor = "multi_thread")]
    async fn each_client_works_in_a_host_with_its_oldest_dependencies() {
        for language in crate::clients::chosen() {
            language.prepare().await;
            run_hello(language, "oldest", &[]).await;
        }
    }

    /// Installs each package into an empty project, as a user would.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_packages_install_and_work() {
        let dependencies = std::env::var("BBQ_CLIENTS_DEPENDENCIES");
        let dependencies = PathBuf::from(dependencies.as_deref().unwrap_or("locked"));
        for language in crate::clients::chosen() {
            language.prepare().await;
            let packages = tempfile::tempdir().unwrap();
            let (code, printed) = language.script("../package", &[packages.path()], None, STEP_TIMEOUT).await;
            assert_eq!(code, Some(0), "{}: {printed}", language.name);
            let example = runner::examples(&language.directory().join("README.md")).remove(0);
            run_example(language, "acceptance", &[packages.path(), &dependencies], &example).await;
        }
    }

    /// Follows a trace from a Python producer through the server to a Go worker, each using its standard
    /// exporter.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_trace_crosses_the_queue_and_the_languages() {
        let mut collector = Collector::start().await;
        let endpoint = format!("http://{}", collector.address);
        let server = Server::start_with(&["--set", &format!("tracing.otlp_endpoint={endpoint}")]).await;
        server.run(&["queue", "create", "jobs"]).await.ok();
        for name in ["python", "go"] {
            let language = crate::clients::named(name);
            language.prepare().await;
            let mut command = language.command("traced");
            command.env("BBQ_PROFILE", server.profile_path()).env("OTEL_EXPORTER_OTLP_ENDPOINT", &endpoint);
            let output = tokio::time::timeout(STEP_TIMEOUT, command.output()).await.unwrap().unwrap();
            assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
        }
        // Each span is a child of the previous one, except the worker's, whose parent is the send span.
        let order = collector.span("order").await;
        let send = collector.span("send jobs").await;
        let publish = collector.span("bbq.v1.QueueService/Publish").await;
        let process = collector.span("process jobs").await;
        let ack = collector.span("ack jobs").await;
        let pairs = [(&order, &send), (&send, &publish), (&send, &process), (&process, &ack)];
        for (parent, child) in pairs {
            assert_eq!(child.trace_id, order.trace_id, "{}", child.name);
            assert_eq!(
                child.parent_span_id, parent.span_id,
                "{} is not a child of {}",
                child.name, parent.name
            );
        }
        let links: Vec<_> = process.links.iter().map(|link| &link.span_id).collect();
        assert_eq!(links, [&send.span_id]);
    }
}
