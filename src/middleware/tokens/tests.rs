use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::time::UNIX_EPOCH;

use super::super::identity::Permission;
use super::*;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn grant(permission: Permission, queues: &str) -> Vec<Grant> {
    vec![Grant { permission, queues: queues.parse().unwrap() }]
}

struct Fixture {
    directory: tempfile::TempDir,
    table: TokenTable,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let table = TokenTable::open(&directory.path().join("tokens.json")).unwrap();
        Self { directory, table }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("tokens.json")
    }

    fn reopen(&mut self) {
        self.table = TokenTable::open(&self.path()).unwrap();
    }
}

#[test]
fn a_token_authenticates_before_and_after_a_restart() {
    let mut fixture = Fixture::new();
    let grants = grant(Permission::Publish, "orders*");
    let (token, secret) = fixture.table.create("shop", grants.clone(), None, at(5)).unwrap();
    for _ in 0..2 {
        let identity = fixture.table.authenticate(secret.expose(), at(6)).expect("the token is valid");
        assert_eq!((identity.name.as_str(), &identity.grants), ("shop", &grants));
        assert_eq!(fixture.table.list(), [Token { last_used_at: Some(at(6)), ..token.clone() }]);
        fixture.reopen();
    }
}

#[test]
fn only_the_exact_secret_is_accepted() {
    let fixture = Fixture::new();
    let (token, secret) = fixture.table.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
    let secret = secret.expose();
    assert_eq!(secret.len(), 4 + 12 + 1 + 43);
    let last = if secret.ends_with('A') { "B" } else { "A" };
    let other = format!("{}{last}", &secret[..secret.len() - 1]);
    let (_, random) = secret.split_at(17);
    for wrong in [
        "",
        "bbq_",
        &token.id,
        random,
        &other,
        &secret[1..],
        &secret[..secret.len() - 1],
        &format!("{secret} "),
        &format!("bbq_000000000000_{random}"),
        &secret.to_uppercase(),
    ] {
        assert_eq!(fixture.table.authenticate(wrong, at(6)), None, "{wrong:?} was accepted");
    }
}

#[test]
fn a_token_expires_after_its_time_to_live() {
    let fixture = Fixture::new();
    let hour = Duration::from_secs(3600);
    let (token, secret) =
        fixture.table.create("a", grant(Permission::Publish, ""), Some(hour), at(5)).unwrap();
    assert_eq!(token.expires_at, Some(at(3605)));
    assert!(fixture.table.authenticate(secret.expose(), at(3604)).is_some());
    assert!(fixture.table.authenticate(secret.expose(), at(3605)).is_none());
}

#[test]
fn a_revoked_token_is_rejected_before_and_after_a_restart() {
    let mut fixture = Fixture::new();
    let (token, secret) = fixture.table.create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    fixture.table.revoke(&token.id, at(6)).unwrap();
    assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
    fixture.reopen();
    assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
    assert!(matches!(fixture.table.revoke(&token.id, at(7)), Err(RevokeError::NotFound { .. })));
}

/// Recovering from a lockout would require access to the server's disk.
#[test]
fn the_last_admin_token_cannot_be_revoked() {
    let fixture = Fixture::new();
    let admin = || grant(Permission::Admin, "");
    let (first, _) = fixture.table.create("a", admin(), None, at(5)).unwrap();
    fixture.table.create("m", grant(Permission::Manage, ""), None, at(5)).unwrap();
    fixture.table.create("short", admin(), Some(Duration::from_secs(1)), at(5)).unwrap();
    assert!(matches!(fixture.table.revoke(&first.id, at(7)), Err(RevokeError::LastAdmin { .. })));
    assert!(fixture.table.has_admin(at(7)));
    fixture.table.create("ends", admin(), Some(Duration::from_secs(100)), at(7)).unwrap();
    let revoked = fixture.table.revoke(&first.id, at(7));
    assert!(matches!(revoked, Err(RevokeError::LastAdmin { .. })), "an expiring admin does not count");
    let (second, _) = fixture.table.create("b", admin(), None, at(8)).unwrap();
    fixture.table.revoke(&first.id, at(8)).unwrap();
    assert!(matches!(fixture.table.revoke(&second.id, at(8)), Err(RevokeError::LastAdmin { .. })));
}

#[test]
fn the_file_is_private_and_holds_no_secret() {
    let fixture = Fixture::new();
    let (_, secret) = fixture.table.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
    let mode = fs::metadata(fixture.path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let text = fs::read_to_string(fixture.path()).unwrap();
    assert!(!text.contains(&secret.expose()[17..]), "the secret is in the file");
    assert_eq!(format!("{secret:?}"), "Secret(..)");
}

#[test]
fn a_file_of_version_1_is_read() {
    let fixture = Fixture::new();
    fixture.table.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
    let text = fs::read_to_string(fixture.path()).unwrap();
    let version_1 = text.replace("\"version\": 2", "\"version\": 1");
    assert_ne!(version_1, text);
    fs::write(fixture.path(), version_1).unwrap();
    TokenTable::open(&fixture.path()).unwrap();
}

#[test]
fn a_corrupt_file_is_named_in_the_error() {
    let fixture = Fixture::new();
    fixture.table.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
    let good = fs::read_to_string(fixture.path()).unwrap();
    for bad in [
        String::new(),
        good[..good.len() / 2].to_owned(),
        good.replace("\"version\": 2", "\"version\": 0"),
        good.replace("\"version\": 2", "\"version\": 3"),
        good.replace("\"sha256\": \"", "\"sha256\": \"x"),
        good.replace("admin", "root"),
        good.replace("\"name\"", "\"nom\""),
    ] {
        assert_ne!(bad, good);
        fs::write(fixture.path(), &bad).unwrap();
        let error = TokenTable::open(&fixture.path()).expect_err(&bad).to_string();
        assert!(error.contains("tokens.json"), "{error}");
    }
}

/// Every single-bit flip is either detected or leaves the tokens unchanged.
#[test]
fn a_flipped_bit_never_changes_a_token() {
    let fixture = Fixture::new();
    let hour = Duration::from_secs(3600);
    let (_, secret) =
        fixture.table.create("shop", grant(Permission::Publish, "orders*"), None, at(5)).unwrap();
    fixture.table.create("ops \u{1f525}\n", grant(Permission::Admin, ""), Some(hour), at(6)).unwrap();
    let good = fs::read(fixture.path()).unwrap();
    let file = fs::File::options().write(true).open(fixture.path()).unwrap();
    let (mut rejected, mut same) = (0, 0);
    for bit in 0..good.len() * 8 {
        let (offset, byte) = (u64::try_from(bit / 8).unwrap(), good[bit / 8]);
        file.write_all_at(&[byte ^ 1 << (bit % 8)], offset).unwrap();
        match TokenTable::open(&fixture.path()) {
            Ok(table) => {
                same += 1;
                assert_eq!(table.list(), fixture.table.list(), "bit {bit}");
                assert!(table.authenticate(secret.expose(), at(6)).is_some(), "bit {bit}: another hash");
            }
            Err(error) => {
                rejected += 1;
                let error = error.to_string();
                assert!(
                    error.contains("tokens.json") && error.contains("move it and client.toml"),
                    "{error}"
                );
            }
        }
        file.write_all_at(&[byte], offset).unwrap();
    }
    TokenTable::open(&fixture.path()).expect("every flip was reverted");
    assert!(rejected > 40 * same, "{rejected} refused, {same} the same");
}

/// Removing or reordering entries by hand breaks the checksum, and the checksum is required.
#[test]
fn an_edited_file_is_rejected_but_formatting_is_ignored() {
    let fixture = Fixture::new();
    for name in ["a", "b"] {
        fixture.table.create(name, grant(Permission::Admin, ""), None, at(5)).unwrap();
    }
    let good: serde_json::Value = serde_json::from_slice(&fs::read(fixture.path()).unwrap()).unwrap();
    let refuses = |bad: &serde_json::Value| {
        fs::write(fixture.path(), bad.to_string()).unwrap();
        assert!(matches!(TokenTable::open(&fixture.path()), Err(TokenFileError::Corrupt { .. })), "{bad}");
    };
    let mut bad = good.clone();
    bad["tokens"].as_array_mut().unwrap().remove(0);
    refuses(&bad);
    bad["tokens"] = serde_json::json!([]);
    refuses(&bad);
    let mut bad = good.clone();
    bad["tokens"].as_array_mut().unwrap().swap(0, 1);
    refuses(&bad);
    let mut bad = good.clone();
    bad.as_object_mut().unwrap().remove("xxh3");
    refuses(&bad);
    fs::write(fixture.path(), good.to_string()).unwrap();
    let reformatted = TokenTable::open(&fixture.path()).unwrap();
    assert_eq!(reformatted.list(), fixture.table.list());
}

#[test]
fn a_failed_write_changes_nothing() {
    let fixture = Fixture::new();
    let (token, secret) = fixture.table.create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    let Fixture { directory, table } = fixture;
    directory.close().unwrap();
    assert!(matches!(table.revoke(&token.id, at(6)), Err(RevokeError::Write { .. })));
    assert!(table.authenticate(secret.expose(), at(6)).is_some());
}

#[test]
fn a_token_needs_a_name_grants_and_a_valid_lifetime() {
    let Fixture { table, directory: _directory } = &Fixture::new();
    let grants = || grant(Permission::Publish, "");
    let name = "x".repeat(129);
    assert!(matches!(table.create("", grants(), None, at(5)), Err(CreateError::Name { length: 0 })));
    assert!(matches!(table.create(&name, grants(), None, at(5)), Err(CreateError::Name { length: 129 })));
    assert!(matches!(table.create("a", vec![], None, at(5)), Err(CreateError::Grants { count: 0 })));
    for length in [Duration::ZERO, Duration::MAX] {
        let created = table.create("a", grants(), Some(length), at(5));
        assert!(matches!(created, Err(CreateError::TimeToLive { .. })), "{length:?}");
    }
    assert_eq!(table.list(), []);
}

#[test]
fn a_certificate_matches_the_most_specific_pattern() {
    let mut fixture = Fixture::new();
    let minute = Some(Duration::from_secs(60));
    for (name, pattern, lifetime, made) in [
        ("old", "spiffe://a/mail/*", None, 1),
        ("new", "spiffe://a/mail/*", minute, 2),
        ("all", "spiffe://a/*", None, 3),
    ] {
        fixture
            .table
            .create_for_certificate(
                pattern.parse().unwrap(),
                name,
                grant(Permission::Admin, ""),
                lifetime,
                at(made),
            )
            .unwrap();
    }
    fixture.reopen();
    let name = |id, now| {
        fixture
            .table
            .authenticate_certificate(&CertificateNames::parse(id), at(now))
            .map(|it| it.name.clone())
    };
    assert_eq!(name("spiffe://a/mail/sa/one", 5).unwrap(), "new");
    assert_eq!(name("spiffe://a/mail/sa/one", 62).unwrap(), "old");
    assert_eq!(name("spiffe://a/mailer/one", 5).unwrap(), "all");
    assert_eq!(name("spiffe://ab/mail/one", 5), None);
    assert!(!fixture.table.has_admin(at(5)), "certificate tokens do not count as admins");
    let guessed = format!("bbq_{}_{}", fixture.table.list()[0].id, "A".repeat(43));
    assert_eq!(fixture.table.authenticate(&guessed, at(5)), None);
}

#[test]
fn a_rotated_token_lasts_through_the_overlap_on_every_node() {
    let (leader, follower) = (Fixture::new(), Fixture::new());
    let seconds = Duration::from_secs;
    let (first, old) =
        leader.table.create("a", grant(Permission::Publish, ""), Some(seconds(100)), at(0)).unwrap();
    follower.table.apply_replicated(&leader.table.serialize().unwrap()).unwrap();
    let stream = follower.table.authenticate(old.expose(), at(1)).unwrap();
    let (second, new) = leader.table.rotate(&first.id, seconds(10), None, at(50)).unwrap();
    assert_eq!(
        (&second.name, &second.grants, second.expires_at),
        (&first.name, &first.grants, Some(at(150)))
    );
    follower.table.apply_replicated(&leader.table.serialize().unwrap()).unwrap();
    for Fixture { table, .. } in [&leader, &follower] {
        let valid = |now| [&old, &new].map(|secret| table.authenticate(secret.expose(), at(now)).is_some());
        assert_eq!((valid(59), valid(60)), ([true, true], [false, true]));
    }
    follower.table.abort_expired(at(60));
    assert!(stream.has_expired());
    assert!(matches!(
        leader.table.rotate(&first.id, seconds(10), None, at(51)),
        Err(RotateError::Replaced(_))
    ));
}

#[test]
fn rotation_caps_the_lifetime_except_for_the_last_admin() {
    let fixture = Fixture::new();
    let make = || fixture.table.create("a", grant(Permission::Admin, ""), None, at(0)).unwrap().0.id;
    let rotate = |id: String| fixture.table.rotate(&id, Duration::ZERO, Some(Duration::from_secs(9)), at(1));
    assert_eq!([make(), make()].map(|id| rotate(id).unwrap().0.expires_at), [Some(at(10)), None]);
}

#[test]
fn the_last_use_reaches_the_disk_only_when_it_is_saved() {
    let mut fixture = Fixture::new();
    let (_, secret) = fixture.table.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
    let before = fs::read(fixture.path()).unwrap();
    fixture.table.authenticate(secret.expose(), at(7)).unwrap();
    assert_eq!(fs::read(fixture.path()).unwrap(), before);
    fixture.table.save_last_use().unwrap();
    fixture.reopen();
    assert_eq!(fixture.table.list()[0].last_used_at, Some(at(7)));
}
