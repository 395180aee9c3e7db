use std::time::UNIX_EPOCH;

use super::*;
use crate::identity::Permission;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn grant(permission: Permission, queues: &str) -> Vec<Grant> {
    vec![Grant { permission, queues: queues.parse().unwrap() }]
}

/// A table whose plans are committed at once.
struct Fixture {
    table: TokenTable,
}

impl Fixture {
    fn new() -> Self {
        Self { table: TokenTable::default() }
    }

    fn create(
        &self,
        name: &str,
        grants: Vec<Grant>,
        time_to_live: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), CreateError> {
        self.table.plan_create(name, grants, time_to_live, now).map(|plan| self.table.commit(plan))
    }

    fn rotate(
        &self,
        id: &str,
        overlap: Duration,
        ttl_max: Option<Duration>,
        now: SystemTime,
    ) -> Result<(Token, Secret), RotateError> {
        self.table.plan_rotate(id, overlap, ttl_max, now).map(|plan| self.table.commit(plan))
    }

    fn revoke(&self, id: &str, now: SystemTime) -> Result<(), RevokeError> {
        self.table.plan_revoke(id, now).map(|plan| self.table.commit(plan))
    }

    fn rows(&self) -> RowTable {
        self.table.rows.lock().unwrap().clone()
    }

    fn set_rows(&self, rows: RowTable) {
        let (_sender, committed) = watch::channel(rows);
        self.table.update(&committed);
    }

    /// Builds a new table from the rows, as after a restart.
    fn reopen(&mut self) {
        let rows = self.rows();
        self.table = TokenTable::default();
        self.set_rows(rows);
    }
}

#[test]
fn a_token_authenticates_before_and_after_a_restart() {
    let mut fixture = Fixture::new();
    let grants = grant(Permission::Publish, "orders*");
    let (token, secret) = fixture.create("shop", grants.clone(), None, at(5)).unwrap();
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
    let (token, secret) = fixture.create("a", grant(Permission::Admin, ""), None, at(5)).unwrap();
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
    let (token, secret) = fixture.create("a", grant(Permission::Publish, ""), Some(hour), at(5)).unwrap();
    assert_eq!(token.expires_at, Some(at(3605)));
    assert!(fixture.table.authenticate(secret.expose(), at(3604)).is_some());
    assert!(fixture.table.authenticate(secret.expose(), at(3605)).is_none());
}

#[test]
fn a_revoked_token_is_rejected_before_and_after_a_restart() {
    let mut fixture = Fixture::new();
    let (token, secret) = fixture.create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    fixture.revoke(&token.id, at(6)).unwrap();
    assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
    fixture.reopen();
    assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
    assert!(matches!(fixture.revoke(&token.id, at(7)), Err(RevokeError::NotFound { .. })));
}

/// Recovering from a lockout would require access to the server's disk.
#[test]
fn the_last_admin_token_cannot_be_revoked() {
    let fixture = Fixture::new();
    let admin = || grant(Permission::Admin, "");
    let (first, _) = fixture.create("a", admin(), None, at(5)).unwrap();
    fixture.create("m", grant(Permission::Manage, ""), None, at(5)).unwrap();
    fixture.create("short", admin(), Some(Duration::from_secs(1)), at(5)).unwrap();
    assert!(matches!(fixture.revoke(&first.id, at(7)), Err(RevokeError::LastAdmin { .. })));
    assert!(fixture.table.has_admin(at(7)));
    fixture.create("ends", admin(), Some(Duration::from_secs(100)), at(7)).unwrap();
    let revoked = fixture.revoke(&first.id, at(7));
    assert!(matches!(revoked, Err(RevokeError::LastAdmin { .. })), "an expiring admin does not count");
    let (second, _) = fixture.create("b", admin(), None, at(8)).unwrap();
    fixture.revoke(&first.id, at(8)).unwrap();
    assert!(matches!(fixture.revoke(&second.id, at(8)), Err(RevokeError::LastAdmin { .. })));
}

#[test]
fn a_token_needs_a_name_grants_and_a_valid_lifetime() {
    let fixture = Fixture::new();
    let grants = || grant(Permission::Publish, "");
    let name = "x".repeat(129);
    assert!(matches!(fixture.create("", grants(), None, at(5)), Err(CreateError::Name { length: 0 })));
    assert!(matches!(fixture.create(&name, grants(), None, at(5)), Err(CreateError::Name { length: 129 })));
    assert!(matches!(fixture.create("a", vec![], None, at(5)), Err(CreateError::Grants { count: 0 })));
    for length in [Duration::ZERO, Duration::MAX] {
        let created = fixture.create("a", grants(), Some(length), at(5));
        assert!(matches!(created, Err(CreateError::TimeToLive { .. })), "{length:?}");
    }
    assert_eq!(fixture.table.list(), []);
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
        let plan = fixture
            .table
            .plan_create_for(
                Holder::Certificate(pattern.parse().unwrap()),
                name,
                grant(Permission::Admin, ""),
                lifetime,
                at(made),
            )
            .unwrap();
        fixture.table.commit(plan);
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
    let leader = Fixture::new();
    let follower = Fixture::new();
    let seconds = Duration::from_secs;
    let (first, old) = leader.create("a", grant(Permission::Publish, ""), Some(seconds(100)), at(0)).unwrap();
    follower.set_rows(leader.rows());
    let stream = follower.table.authenticate(old.expose(), at(1)).unwrap();
    let (second, new) = leader.rotate(&first.id, seconds(10), None, at(50)).unwrap();
    assert_eq!(
        (&second.name, &second.grants, second.expires_at),
        (&first.name, &first.grants, Some(at(150)))
    );
    follower.set_rows(leader.rows());
    for Fixture { table } in [&leader, &follower] {
        let valid = |now| [&old, &new].map(|secret| table.authenticate(secret.expose(), at(now)).is_some());
        assert_eq!((valid(59), valid(60)), ([true, true], [false, true]));
    }
    follower.table.abort_expired(at(60));
    assert!(stream.has_expired());
    assert!(matches!(leader.rotate(&first.id, seconds(10), None, at(51)), Err(RotateError::Replaced(_))));
}

#[test]
fn a_token_that_a_wrong_clock_expired_opens_streams_again() {
    let fixture = Fixture::new();
    let minute = Some(Duration::from_secs(60));
    let (token, secret) = fixture.create("a", grant(Permission::Consume, ""), minute, at(0)).unwrap();
    let open_stream = || {
        let stream = fixture.table.authenticate(secret.expose(), at(1)).unwrap();
        assert!(stream.abort_signal.reason().is_none());
        stream
    };
    for _ in 0..2 {
        let stream = open_stream();
        fixture.table.abort_expired(at(1_000_000));
        assert!(stream.has_expired());
    }
    let stream = open_stream();
    fixture.revoke(&token.id, at(2)).unwrap();
    assert!(stream.abort_signal.token().is_cancelled());
}

#[test]
fn the_next_use_replaces_a_last_use_in_the_future_on_every_node() {
    let former_leader = Fixture::new();
    let leader = Fixture::new();
    let (_, secret) = former_leader.create("a", grant(Permission::Consume, ""), None, at(0)).unwrap();
    former_leader.table.authenticate(secret.expose(), at(1)).unwrap();
    leader.set_rows(former_leader.rows());
    for now in [at(1_000_000), at(5)] {
        leader.table.authenticate(secret.expose(), now).unwrap();
        leader.table.commit(leader.table.plan_save_last_use(&leader.table.ids_with_unsaved_use()));
        former_leader.set_rows(leader.rows());
        assert_eq!(former_leader.table.list()[0].last_used_at, Some(now));
    }
}

#[test]
fn rotation_caps_the_lifetime_except_for_the_last_admin() {
    let fixture = Fixture::new();
    let make = || fixture.create("a", grant(Permission::Admin, ""), None, at(0)).unwrap().0.id;
    let rotate = |id: String| fixture.rotate(&id, Duration::ZERO, Some(Duration::from_secs(9)), at(1));
    assert_eq!([make(), make()].map(|id| rotate(id).unwrap().0.expires_at), [Some(at(10)), None]);
}

#[test]
fn the_last_use_reaches_the_rows_only_when_it_is_saved() {
    let mut fixture = Fixture::new();
    let create = || fixture.create("a", grant(Permission::Publish, ""), None, at(5)).unwrap();
    let (kept, kept_secret) = create();
    let (revoked, revoked_secret) = create();
    let before = fixture.rows();
    for secret in [kept_secret, revoked_secret] {
        fixture.table.authenticate(secret.expose(), at(7)).unwrap();
    }
    assert_eq!(fixture.rows(), before);
    let used = fixture.table.ids_with_unsaved_use();
    assert_eq!(used.len(), 2);
    fixture.revoke(&revoked.id, at(8)).unwrap();
    fixture.table.commit(fixture.table.plan_save_last_use(&used));
    assert!(fixture.table.ids_with_unsaved_use().is_empty());
    fixture.reopen();
    assert_eq!(fixture.table.list(), [Token { last_used_at: Some(at(7)), ..kept }]);
}

#[test]
fn a_plan_has_no_effect_before_it_is_committed() {
    let fixture = Fixture::new();
    let plan = fixture.table.plan_create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    assert_eq!(fixture.table.authenticate(plan.result.1.expose(), at(6)), None);
    let (token, secret) = fixture.table.commit(plan);
    let plan = fixture.table.plan_revoke(&token.id, at(6)).unwrap();
    let stream = fixture.table.authenticate(secret.expose(), at(6)).unwrap().abort_signal.token();
    fixture.create("other", grant(Permission::Manage, ""), None, at(6)).unwrap();
    assert!(!stream.is_cancelled());
    fixture.table.commit(plan);
    assert!(stream.is_cancelled());
}

/// After a repair, calls that began on the stopped node may still hold its channel.
#[test]
fn the_rows_of_a_stopped_node_do_not_bring_back_a_revoked_token() {
    let fixture = Fixture::new();
    let (token, secret) = fixture.create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    let (sender, stopped_node) = watch::channel(fixture.rows());
    drop(sender);
    fixture.revoke(&token.id, at(6)).unwrap();
    fixture.table.update(&stopped_node);
    assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
}

#[test]
fn a_row_matches_golden_bytes_and_holds_no_secret() {
    let token = Token {
        access_key: None,
        id: "0123456789ab".into(),
        name: "shop".into(),
        grants: grant(Permission::Publish, "orders*"),
        created_at: at(5),
        expires_at: Some(at(9)),
        holder: None,
        last_used_at: Some(at(6)),
        replaced_by: Some("ba9876543210".into()),
    };
    let hash = SecretHash::of("abc");
    let row = row::put(&token, Some(&hash)).value.unwrap();
    let golden = concat!(
        r#"{"name":"shop","sha256":"ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad","#,
        r#""created_at_ms":5000,"expires_at_ms":9000,"#,
        r#""grants":[{"permission":"publish","queues":"orders*"}],"#,
        r#""last_used_at_ms":6000,"replaced_by":"ba9876543210"}"#
    );
    assert_eq!(row, golden);
    assert_eq!(row::decode(&token.id, &row), Some((token, Some(hash))));
    assert_eq!(format!("{:?}", Secret("abc".into())), "Secret(..)");
}

#[test]
fn the_largest_row_is_below_the_sled_value_limit() {
    let grants = vec![grant(Permission::Publish, &format!("{}*", "q".repeat(257))).remove(0); GRANTS_MAX];
    let name = "\u{1}".repeat(NAME_BYTES_MAX);
    let pattern = format!("*.{}", "x".repeat(512));
    let hour = Some(Duration::from_secs(3600));
    let table = TokenTable::default();
    let plan = table.plan_create_for(
        Holder::Certificate(pattern.parse().unwrap()),
        &name,
        grants,
        hour,
        at(1 << 37),
    );
    let token = Token { last_used_at: Some(at(1 << 37)), ..plan.unwrap().result };
    assert!(row::put(&token, None).value.unwrap().len() <= 32 << 10);
}

#[test]
fn a_malformed_row_refuses_only_its_own_token() {
    let fixture = Fixture::new();
    let create = || fixture.create("a", grant(Permission::Manage, ""), None, at(5)).unwrap();
    let (token, secret) = create();
    let (_, other_secret) = create();
    let good = fixture.rows();
    let text = String::from_utf8(good.get(&token.id).unwrap().to_vec()).unwrap();
    for bad in [String::new(), text.replace("manage", "root"), text.replacen('{', "{\"only_from\":1,", 1)] {
        fixture.set_rows(good.clone());
        assert!(fixture.table.authenticate(secret.expose(), at(6)).is_some());
        let mut rows = good.clone();
        rows.apply(RowChange { key: bbq_types::RowKey::token(token.id.clone()), value: Some(bad.into()) });
        fixture.set_rows(rows);
        assert_eq!(fixture.table.authenticate(secret.expose(), at(6)), None);
        assert!(fixture.table.authenticate(other_secret.expose(), at(6)).is_some());
    }
}

#[test]
fn a_full_table_evicts_expired_tokens_and_no_others() {
    let fixture = Fixture::new();
    let grants = || grant(Permission::Publish, "");
    let minute = Some(Duration::from_secs(60));
    let (lasting, _) = fixture.create("lasting", grants(), None, at(0)).unwrap();
    let (brief, _) = fixture.create("brief", grants(), minute, at(0)).unwrap();
    let mut rows = fixture.rows();
    for number in 2..TOKENS_MAX {
        let row = rows.get(&lasting.id).cloned();
        rows.apply(RowChange { key: bbq_types::RowKey::token(format!("{number:012x}")), value: row });
    }
    fixture.set_rows(rows);
    assert!(matches!(fixture.create("new", grants(), None, at(59)), Err(CreateError::TooMany)));
    fixture.rotate(&brief.id, Duration::ZERO, None, at(60)).unwrap();
    assert_eq!((fixture.rows().iter().count(), fixture.rows().get(&brief.id)), (TOKENS_MAX, None));
    let plan = fixture.table.plan_create_beyond_limit("admin", grants(), at(1000)).unwrap();
    assert_eq!(plan.changes.len(), 1, "a recovered admin token needs no room, and evicts nothing");
}

#[test]
fn an_access_key_signs_until_it_expires_and_is_nothing_else() {
    let table = TokenTable::default();
    let grants = grant(Permission::Manage, "");
    let plan = table
        .plan_create_access_key("shop", "a", grants.clone(), Some(Duration::from_secs(10)), at(0))
        .unwrap();
    let row = String::from_utf8(plan.changes[0].value.as_ref().unwrap().to_vec()).unwrap();
    let (token, key_id) = table.commit(plan);
    let key_id = key_id.expose();
    let signed_by = SignedBy(token.id.as_str().into());
    let key = table.signing_key(key_id, at(9)).unwrap();
    assert!(key.namespace == "shop" && table.authenticate_signer(&signed_by, at(9)).is_some());
    assert!(
        table.signing_key(key_id, at(10)).is_none()
            && table.authenticate_signer(&signed_by, at(10)).is_none()
    );
    for text in [&key_id[15..], key.secret.expose()] {
        assert!(!row.to_lowercase().contains(&text.to_lowercase()), "{row}");
    }
    assert!(table.authenticate(key_id, at(0)).is_none());
    let (bearer, _) = table.commit(table.plan_create("b", grants, None, at(0)).unwrap());
    assert!(table.authenticate_signer(&SignedBy(bearer.id.into()), at(0)).is_none());
}

#[test]
fn a_token_counts_as_expiring_until_its_clients_use_the_replacement() {
    const DAY: u64 = 24 * 3600;
    let fixture = Fixture::new();
    let create = |days: u64| {
        let lifetime = Some(Duration::from_secs(days * DAY));
        fixture.create("mail", grant(Permission::Publish, "*"), lifetime, at(0)).unwrap()
    };
    let expiring = |seconds: u64| fixture.table.count_expiring(at(seconds));
    create(1);
    assert_eq!(expiring(DAY - 1), 0, "a short-lived token is meant to run out");
    create(8);
    assert_eq!([5 * DAY, 7 * DAY, 8 * DAY].map(expiring), [0, 1, 0]);
    let (token, secret) = create(100);
    assert_eq!([85 * DAY, 87 * DAY].map(expiring), [0, 1]);

    fixture.rotate(&token.id, Duration::from_secs(DAY), None, at(87 * DAY)).unwrap();
    assert!(fixture.table.authenticate(&secret.0, at(87 * DAY)).is_some());
    assert_eq!([87 * DAY + 1, 87 * DAY + 600].map(expiring), [1, 0]);
}
