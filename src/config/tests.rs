use std::path::PathBuf;

use bbq_telemetry::logs;

use super::load::merge_sources;
use super::*;
use crate::service::RequestLimits;

/// Loads a configuration from the text of a `bbq.toml`, variables and `--set` arguments.
fn loaded(file: &str, variables: &[(&str, &str)], sets: &[&str]) -> Result<Config, String> {
    let file = (!file.is_empty()).then(|| ("bbq.toml".to_owned(), file.to_owned()));
    let variables = variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
    let overrides = sets.iter().map(|set| Override::set(set)).collect::<Result<Vec<_>, _>>();
    overrides
        .and_then(|overrides| merge_sources(file, variables, &overrides, resolve))
        .map_err(|error| error.to_string())
}

/// Knows only `localhost`, with IPv6 first.
fn resolve(address: &str) -> Vec<std::net::SocketAddr> {
    let addresses = |port| ["[::1]", "127.0.0.1"].map(|ip| format!("{ip}:{port}").parse().unwrap()).into();
    address.strip_prefix("localhost:").map_or_default(addresses)
}

fn rejected(file: &str, variables: &[(&str, &str)], sets: &[&str]) -> String {
    loaded(file, variables, sets).expect_err("the configuration was accepted")
}

fn defaults() -> Config {
    let mut config = Config::default();
    config.fit(AvailableMemory::detect());
    config
}

#[test]
fn no_sources_give_the_defaults() {
    assert_eq!(loaded("", &[], &[]), Ok(defaults()));
}

#[test]
fn flags_beat_the_environment_and_that_beats_the_file() {
    let file =
        "drain_timeout_ms = 1\n[limits]\nbatch_items = 1\nrequest_bytes = 1048577\nmessage_bytes = 2000";
    let variables = [("BBQ_LIMITS__BATCH_ITEMS", "2"), ("BBQ_LIMITS__MESSAGE_BYTES", "3000")];
    let config = loaded(file, &variables, &["limits.batch_items=3"]).unwrap();
    assert_eq!(config.limits.batch_items, 3);
    assert_eq!(config.limits.message_bytes, 3000);
    assert_eq!(config.limits.request_bytes, 1_048_577);
    assert_eq!(config.drain_timeout_ms, 1);
    assert_eq!(config.limits.in_flight_messages, RequestLimits::default().in_flight_messages);
}

#[test]
fn every_kind_of_value_comes_from_the_environment() {
    let config = loaded(
        "",
        &[
            ("BBQ_LISTEN", "0.0.0.0:1"),
            ("BBQ_OPERATIONS_LISTEN", ""),
            ("BBQ_DATA_DIR", "/var/lib/bbq"),
            ("BBQ_TLS__NAMES", "[a.example, b.example]"),
            ("BBQ_PLAINTEXT__LISTEN", "unix:/run/bbq.sock"),
            ("BBQ_LOG__FORMAT", "json"),
            ("BBQ_PROFILE", "client.toml"),
            ("BBQ_URL", "https://example.com"),
            ("BBQ_CA_FILE", "ca.pem"),
            ("BBQ_ALLOW_PLAINTEXT", "true"),
            ("BBQ_TOKEN", "secret"),
            ("BBQ_BINARY", "bbq"),
            ("BBQ_CONFIG", "other.toml"),
            ("LISTEN", "not ours"),
        ],
        &[],
    )
    .unwrap();
    assert_eq!(config.listen, "0.0.0.0:1".parse().unwrap());
    assert_eq!(config.operations_listen, Listen(None));
    assert_eq!(config.data_dir, PathBuf::from("/var/lib/bbq"));
    assert_eq!(config.tls.names, ["a.example", "b.example"]);
    assert_eq!(config.plaintext.listen, Listen(Some(PlaintextAddress::Unix("/run/bbq.sock".into()))));
    assert_eq!(config.log.format, logs::Format::Json);
}

#[test]
fn an_unknown_key_is_reported_with_its_source_and_a_suggestion() {
    for (error, expected) in [
        (rejected("lisen = \"a\"", &[], &[]), "bbq.toml: unknown key `lisen`; did you mean `listen`?"),
        (
            rejected("[limits]\nbach_items = 1", &[], &[]),
            "bbq.toml: unknown key `limits.bach_items`; did you mean `limits.batch_items`?",
        ),
        (
            rejected("", &[("BBQ_LIMITS__BATCH_ITEM", "1")], &[]),
            "BBQ_LIMITS__BATCH_ITEM: unknown key `limits.batch_item`; did you mean `limits.batch_items`?",
        ),
        (
            rejected("", &[], &["log.levle=info"]),
            "--set log.levle: unknown key `log.levle`; did you mean `log.level`?",
        ),
        (
            rejected("[log]\ncolour = 1", &[], &[]),
            "bbq.toml: unknown key `log.colour`; the valid keys are level, format",
        ),
    ] {
        assert_eq!(error, expected);
    }
}

#[test]
fn a_value_of_the_wrong_type_is_reported_without_the_names_of_rust_types() {
    for (text, expected) in [
        ("[limits]\nbatch_items = 'many'", "bbq.toml: limits.batch_items: expected a whole number, 0 "),
        ("[limits]\nbatch_items = -1", "bbq.toml: limits.batch_items: expected a whole number, 0 "),
        ("limits = 1", "bbq.toml: limits: expected a table"),
    ] {
        let error = rejected(text, &[], &[]);
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn the_error_for_a_list_of_bare_ipv6_addresses_asks_for_quotes() {
    let error = rejected("", &[("BBQ_CLUSTER__PEERS", "[[::1]:1,[::1]:2,[::1]:3]")], &[]);
    assert!(error.starts_with("BBQ_CLUSTER__PEERS: ") && error.contains("quotes"), "{error}");
}

#[test]
fn an_invalid_value_is_reported_with_its_source() {
    for (error, parts) in [
        (
            rejected("[limits]\nbatch_items = 0", &[], &[]),
            vec!["bbq.toml: limits.batch_items is 0", "1 to 100000"],
        ),
        (
            rejected("", &[("BBQ_LIMITS__BATCH_ITEMS", "0")], &[]),
            vec!["BBQ_LIMITS__BATCH_ITEMS: limits.batch_items is 0"],
        ),
        (
            rejected("", &[], &["limits.batch_items=many"]),
            vec!["--set limits.batch_items: limits.batch_items", "many"],
        ),
        (rejected("listen = \"here\"", &[], &[]), vec!["bbq.toml: listen is \"here\": "]),
        (
            rejected("plaintext.listen = \"0.0.0.0:1\"", &[], &[]),
            vec!["bbq.toml: plaintext.listen", "0.0.0.0:1, which is not a loopback", "mesh = true"],
        ),
        (rejected("tls.key = \"k.pem\"", &[], &[]), vec!["tls.certificate is missing"]),
        (
            rejected("log.level = \"loud\"", &[], &[]),
            vec!["bbq.toml: log.level is \"loud\": \"loud\" is not a level"],
        ),
        (
            rejected("limits.message_bytes = 20000000", &[], &[]),
            vec!["limits.message_bytes is 20000000", "limits.request_bytes"],
        ),
        (rejected("data_dir = \"\"", &[], &[]), vec!["data_dir is empty"]),
        (rejected("listen = ", &[], &[]), vec!["bbq.toml: TOML parse error at line 1"]),
        (rejected("", &[], &["limits"]), vec!["KEY=VALUE"]),
        (rejected("limits = 3", &[], &[]), vec!["bbq.toml: limits"]),
    ] {
        assert!(parts.iter().all(|part| error.contains(part)), "{error:?} does not say {parts:?}");
        assert!(!error.contains('\n'), "{error}");
    }
}

#[test]
fn an_explicit_file_must_exist() {
    let error = load(Some("nowhere/at/all.toml".as_ref()), &[]).unwrap_err().to_string();
    assert!(error.starts_with("cannot read the configuration nowhere/at/all.toml"), "{error}");
}

#[test]
fn the_printed_configuration_round_trips() {
    let mut config = defaults();
    assert_eq!(loaded(&config.to_toml(), &[], &[]), Ok(config.clone()));
    config.operations_listen = Listen(None);
    config.tls.certificate = Some("c.pem".into());
    config.tls.key = Some("k.pem".into());
    config.tls.names = vec!["a.example".into()];
    config.plaintext.listen = "unix:/run/bbq.sock".to_owned().try_into().unwrap();
    config.limits.batch_items = 7;
    assert_eq!(loaded(&config.to_toml(), &[], &[]), Ok(config));
}

#[test]
fn plaintext_stays_on_this_machine_unless_a_mesh_encrypts_it() {
    let is_accepted = |address: &str, mesh: &str| {
        loaded(&format!("mesh = {mesh}\nplaintext.listen = {address:?}"), &[], &[]).is_ok()
    };
    for local in ["127.0.0.1:1", "[::1]:1", "127.9.9.9:1", "unix:/a"] {
        assert_eq!(local.parse::<PlaintextAddress>().expect(local).to_string(), local);
        assert!(is_accepted(local, "false"), "{local}");
    }
    for remote in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1"] {
        assert!(!is_accepted(remote, "false") && is_accepted(remote, "true"), "{remote}");
    }
    for malformed in ["nowhere:1", "unix:", "127.0.0.1"] {
        assert!(!is_accepted(malformed, "true"), "{malformed} was accepted");
    }
}

#[test]
fn a_proxy_that_is_trusted_by_its_address_needs_the_plaintext_listener() {
    let file =
        |proxy: &str, listen: &str| format!("auth.proxies = [{proxy:?}]\nplaintext.listen = {listen:?}");
    for (proxy, listen) in [("127.0.0.6", "127.0.0.1:1"), ("unix", "unix:/a"), ("spiffe://a/envoy", "")] {
        assert!(loaded(&file(proxy, listen), &[], &[]).is_ok(), "{proxy}");
    }
    for (proxy, listen) in
        [("127.0.0.6", ""), ("10.0.0.0/8", "unix:/a"), ("unix", ""), ("unix", "127.0.0.1:1")]
    {
        let error = rejected(&file(proxy, listen), &[], &[]);
        for part in ["auth.proxies", proxy, "plaintext.listen", "certificate"] {
            assert!(error.contains(part), "{error}");
        }
    }
}

#[test]
fn memory_is_written_with_or_without_a_unit() {
    for text in ["256MiB", "256Mi", "256 mib", "0.25GiB", "268435456"] {
        let config = loaded("", &[("BBQ_MEMORY", text)], &[]).unwrap();
        assert_eq!(config.budget.total(), 256 << 20, "{text}");
        assert!(config.to_toml().contains("memory = \"256MiB\""));
    }
    for (text, remedy) in [("512", "128MiB to"), ("64MiB", "128MiB to"), ("lots", "auto"), ("-1", "auto")] {
        let error = rejected("", &[("BBQ_MEMORY", text)], &[]);
        assert!(error.starts_with("BBQ_MEMORY: memory") && error.contains(remedy), "{error}");
    }
}

#[test]
fn a_request_size_that_does_not_fit_names_the_memory_that_it_needs() {
    let request_bytes = |memory| loaded("", &[("BBQ_MEMORY", memory)], &[]).unwrap().limits.request_bytes;
    assert_eq!([request_bytes("128MiB"), request_bytes("224MiB")], [8 << 20, 16 << 20]);
    let large = "limits.request_bytes=67108864";
    let error = rejected("", &[], &["memory=256MiB", large]);
    let needed = error.split("raise memory to ").nth(1).expect(&error);
    assert!(loaded("", &[("BBQ_MEMORY", needed)], &[large]).is_ok());
}

#[test]
fn a_value_as_people_write_it_equals_the_plain_one() {
    let home = std::env::home_dir().unwrap().display().to_string();
    for (key, written, plain) in [
        ("limits.message_bytes", "2MiB", "2097152"),
        ("store.scrub_bytes_per_second", "1.5 MB", "1500000"),
        ("quotas.namespaces.shop.bytes", "1GiB", "1073741824"),
        ("drain_timeout_ms", "1m 30s", "90000"),
        ("cluster.version_delay_ms", "P1D", "86400000"),
        ("listen", "localhost:7000", "'127.0.0.1:7000'"),
        ("plaintext.listen", "localhost:7000", "'127.0.0.1:7000'"),
        ("web.listen", "OFF", "''"),
        ("log.format", "JSON", "'json'"),
        ("data_dir", "~/bbq", &format!("'{home}/bbq'")),
        ("audit.file", "~/audit.log", &format!("'{home}/audit.log'")),
        ("data_dir", "007", "'007'"),
    ] {
        let expected = Ok(loaded(&format!("{key} = {plain}"), &[], &[]).unwrap());
        let variable = format!("BBQ_{}", key.replace('.', "__").to_uppercase());
        assert_eq!(loaded(&format!("{key} = '{written}'"), &[], &[]), expected, "{key}");
        assert_eq!(loaded("", &[(&variable, &format!("{written}\r"))], &[]), expected, "{variable}");
        assert_eq!(loaded("", &[], &[&format!("{key}={written}")]), expected, "--set {key}");
    }
}

#[test]
fn a_value_that_cannot_be_read_is_reported_with_a_remedy() {
    for (set, remedy) in [
        ("limits.message_bytes=lots", "16MiB"),
        ("drain_timeout_ms=soon", "30s"),
        ("listen=6789", "0.0.0.0:6789"),
        ("listen=nowhere:6789", "no address"),
        ("data_dir=$HOME/bbq", "full path"),
        ("data_dir=~bob/bbq", "full path"),
    ] {
        let (key, value) = set.split_once('=').unwrap();
        let error = rejected("", &[], &[set]);
        assert!(
            error.starts_with(&format!("--set {key}: {key} is {value:?}")) && error.contains(remedy),
            "{error}"
        );
    }
}
