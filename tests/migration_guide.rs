//! Checks `docs/migrating.md` against the code.
//!
//! The page says both what BBQ has and what it lacks, and the second kind of claim goes stale silently when a
//! feature is added.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

/// Phrases that name a feature, and the RPC or field whose presence in the API proves that it exists.
const API_FEATURES: [(&[&str], &str); 10] = [
    (&["cluster", "replicas", "replication", "high availability"], "ClusterService"),
    (&["backup"], "Backup"),
    (&["topic", "fan-out"], "CreateTopic"),
    (&["transaction"], "Transact"),
    (&["redrive"], "RedriveMessages"),
    (&["dead-letter", "dead letter"], "dead_letter_queue"),
    (&["priorit"], "priority"),
    (&["delay"], "delay"),
    (&["deduplication"], "deduplication_id"),
    (&["single active consumer"], "single_active_consumer"),
];

/// The same for features outside the API, which a file proves.
const FILE_FEATURES: [(&[&str], &str); 2] = [
    (&["web page", "management page", "management ui"], "web/index.html"),
    (&["helm", "kubernetes"], "deploy/helm/bbq/Chart.yaml"),
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn page() -> String {
    fs::read_to_string(root().join("docs/migrating.md")).unwrap()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Every identifier in the `.proto` files, outside comments.
fn api_names() -> HashSet<String> {
    let mut names = HashSet::new();
    for entry in fs::read_dir(root().join("proto/bbq/v1")).unwrap() {
        let text = fs::read_to_string(entry.unwrap().path()).unwrap();
        let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        names.extend(code.flat_map(words).map(str::to_owned));
    }
    names
}

/// The existing features that `text` says are missing.
fn wrongly_denied(text: &str) -> Vec<&'static str> {
    let api = api_names();
    let in_api = API_FEATURES.iter().filter(|(_, name)| api.contains(*name));
    let in_files = FILE_FEATURES.iter().filter(|(_, path)| root().join(path).exists());
    let phrases = in_api.chain(in_files).flat_map(|(phrases, _)| phrases.iter().copied());
    let text = text.to_lowercase().replace('*', " ");
    let denials: Vec<&str> = ["not supported:", " no "]
        .into_iter()
        .flat_map(|marker| text.split(marker).skip(1))
        .filter_map(|rest| rest.split(['.', '|']).next())
        .collect();
    phrases.filter(|phrase| denials.iter().any(|denial| denial.contains(phrase))).collect()
}

#[test]
fn the_page_denies_no_feature_that_exists() {
    let page = page();
    assert!(page.contains("Not supported:"), "the lists of missing features have been reworded");
    assert_eq!(wrongly_denied(&page), [""; 0]);
}

#[test]
fn a_false_denial_is_detected() {
    let text = "There is no cluster yet. Not supported: replicas, replay, a management page. Topics exist.";
    assert_eq!(wrongly_denied(text), ["cluster", "replicas", "management page"]);
}

#[test]
fn the_fields_and_rpcs_in_the_bbq_column_exist() {
    let (api, page) = (api_names(), page());
    let cells = page.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit_once(" | "));
    let is_field = |word: &str| word.contains('_') && word == word.to_lowercase();
    let is_rpc = |word: &str| word != word.to_uppercase() && word.chars().skip(1).any(char::is_uppercase);
    let names: Vec<_> =
        cells.flat_map(|(_, bbq)| words(bbq)).filter(|word| is_field(word) || is_rpc(word)).collect();
    assert!(names.len() > 20, "the tables were not found");
    let unknown: Vec<_> = names.into_iter().filter(|name| !api.contains(*name)).collect();
    assert_eq!(unknown, [""; 0]);
}
