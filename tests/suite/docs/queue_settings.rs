//! Checks the steps of "Add a queue setting" in CONTRIBUTING.md that no compiler checks.

use bbq_harness::pages::page;

/// The files that list the settings by hand.
const LISTS: [&str; 6] = [
    "clients/go/queue.go",
    "clients/java/src/main/java/bbq/client/QueueSettings.java",
    "clients/python/src/bbq_client/settings.py",
    "clients/rust/src/ensure.rs",
    "clients/typescript/src/admin.ts",
    "web/queue/settings.js",
];

#[test]
fn each_client_and_the_web_page_name_every_setting() {
    let proto = page("proto/bbq/v1/queue.proto");
    let (_, message) = proto.split_once("message QueueSettings {").unwrap();
    let (message, _) = message.split_once("\n}").unwrap();
    let fields = message.lines().filter(|line| !line.trim_start().starts_with("//"));
    let names: Vec<_> = fields.filter_map(|line| line.split_once(" = ")?.0.rsplit(' ').next()).collect();
    assert!(names.contains(&"max_attempts"), "{names:?}");

    // The languages spell a name as max_attempts, maxAttempts or MaxAttempts.
    let letters = |text: &str| text.to_lowercase().replace('_', "");
    for file in LISTS {
        let text = letters(&page(file));
        let count = |name: &str| text.matches(&letters(name)).count();
        // A mention of max_in_flight_per_key is not one of max_in_flight.
        let is_named = |name: &str| {
            let longer = names.iter().copied().filter(|&other| other != name && other.contains(name));
            count(name) > longer.map(count).sum::<usize>()
        };
        let missing: Vec<_> = names.iter().copied().filter(|&name| !is_named(name)).collect();
        assert!(missing.is_empty(), "{file} lacks {missing:?}");
    }
}
