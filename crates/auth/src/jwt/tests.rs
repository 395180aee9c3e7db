use std::time::{Duration, UNIX_EPOCH};

use bbq_harness::issuer::JwtIssuer;
use serde_json::{Value, json};

use super::*;
use crate::identity::{Grant, Permission};
use crate::tokens::Holder;

impl JwtVerifier {
    /// Authenticates on a server that has no tokens.
    fn identify(&self, jwt: &str, now: SystemTime) -> Result<Arc<Identity>, Rejection> {
        self.authenticate(jwt, &TokenTable::default(), now)
    }
}

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn trusting(jwks: &str) -> JwtVerifier {
    trusting_with(jwks, JwtSettings::default())
}

fn trusting_with(jwks: &str, settings: JwtSettings) -> JwtVerifier {
    let settings = JwtSettings { issuer: "issuer".into(), audience: "bbq".into(), ..settings };
    let (jwts, _) = JwtVerifier::new(settings);
    jwts.set_keys(KeySet::parse(jwks.as_bytes()).unwrap());
    jwts
}

#[test]
fn an_invalid_jwt_is_rejected_with_the_reason() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    for good in [json!({}), json!({ "aud": ["other", "bbq"] }), json!({ "exp": 970.5, "nbf": 1030 })] {
        assert_eq!(jwts.identify(&issuer.sign(&good), at(1000)).unwrap().name, "jwt:mail");
    }
    let claims = [
        (json!({ "iss": "other" }), "jwt.issuer"),
        (json!({ "iss": null }), "`iss`"),
        (json!({ "aud": "other" }), "jwt.audience"),
        (json!({ "aud": null }), "`aud`"),
        (json!({ "exp": 970 }), "expired"),
        (json!({ "exp": null }), "`exp`"),
        (json!({ "exp": "never" }), "`exp`"),
        (json!({ "exp": 1e300 }), "`exp`"),
        (json!({ "nbf": 1031 }), "`nbf`"),
        (json!({ "nbf": "1" }), "`nbf`"),
        (json!({ "sub": "" }), "jwt.name_claim"),
        (json!({ "bbq_grants": ["openid", "admin:billing", "publish:", 1] }), "jwt.grants_claim"),
    ];
    let signatures = [
        (JwtIssuer::new("1").sign(&json!({})), "no key of the issuer has signed it"),
        (JwtIssuer::new("2").sign(&json!({})), "`kid`"),
        (issuer.sign_as("none", &json!({})), "not signed"),
        (issuer.sign_as("HS256", &json!({})), "not for the algorithm HS256"),
        ("..".to_owned(), "malformed"),
    ];
    for (jwt, problem) in
        claims.map(|(claims, problem)| (issuer.sign(&claims), problem)).into_iter().chain(signatures)
    {
        let status = jwts.identify(&jwt, at(1000)).expect_err(problem).status();
        assert!(status.message().contains(problem), "{problem}: {status}");
    }
}

#[test]
fn the_lifetime_is_bounded_whatever_iat_says() {
    const NOW: u64 = 1_000_000;
    const DAY: u64 = 86_400;
    let issuer = JwtIssuer::at("1", NOW);
    let jwts =
        trusting_with(&issuer.jwks(), JwtSettings { lifetime_max_ms: DAY * 1000, ..JwtSettings::default() });
    let unlimited =
        trusting_with(&issuer.jwks(), JwtSettings { lifetime_max_ms: 0, ..JwtSettings::default() });
    for good in [json!({ "exp": NOW + DAY }), json!({ "iat": NOW + 30, "exp": NOW + 30 + DAY })] {
        jwts.identify(&issuer.sign(&good), at(NOW)).unwrap();
    }
    for bad in [
        json!({ "exp": NOW + DAY + 31 }),
        json!({ "iat": NOW - DAY, "exp": NOW + 1 }),
        json!({ "iat": NOW + 99 * DAY, "exp": NOW + 100 * DAY }),
        json!({ "iat": "now", "exp": NOW + 100 * DAY }),
    ] {
        let status = jwts.identify(&issuer.sign(&bad), at(NOW)).unwrap_err().status();
        assert!(status.message().contains("jwt.lifetime_max_ms"), "{bad}: {status}");
        unlimited.identify(&issuer.sign(&bad), at(NOW)).unwrap();
    }
}

#[test]
fn in_a_shared_claim_only_grants_with_the_prefix_count() {
    let issuer = JwtIssuer::at("1", 0);
    let authenticate = |claim: &str, words: &str| {
        let settings = JwtSettings { grants_claim: claim.into(), ..JwtSettings::default() };
        let roles = json!({ "roles": words.split(' ').collect::<Vec<_>>() });
        let claims =
            json!({ "bbq_grants": words, "scope": words, "access": { "bbq": roles, "realm": roles } });
        trusting_with(&issuer.jwks(), settings).identify(&issuer.sign(&claims), at(0))
    };
    for shared in ["scope", "/access/realm/roles"] {
        let status =
            authenticate(shared, "admin admin:* manage manage:users publish:*").unwrap_err().status();
        assert!(status.message().contains("such as bbq:publish:jobs"), "{status}");
        let identity = authenticate(shared, "admin bbq:consume:jobs").unwrap();
        assert!(identity.grants.len() == 1 && !identity.is_admin());
        assert!(authenticate(shared, "bbq:admin").unwrap().is_admin());
    }
    for own in ["bbq_grants", "/access/bbq/roles"] {
        assert!(["admin", "bbq:admin"].iter().all(|word| authenticate(own, word).unwrap().is_admin()));
    }
}

/// The fixtures were signed with PyJWT.
#[test]
fn each_algorithm_accepts_only_a_valid_signature() {
    let jwks = include_str!("signed.json");
    let jwts = trusting(jwks);
    let all = serde_json::from_str::<Value>(jwks).unwrap();
    for (algorithm, jwt) in all["jwts"].as_object().unwrap() {
        let jwt = jwt.as_str().unwrap();
        assert_eq!(jwts.identify(jwt, at(0)).is_ok(), algorithm != "HS256", "{algorithm}");
        let mut forged = jwt.to_owned();
        let index = jwt.len() - 9;
        forged.replace_range(index..=index, if jwt[index..].starts_with('A') { "B" } else { "A" });
        assert!(jwts.identify(&forged, at(0)).is_err(), "{algorithm}");
    }
}

#[test]
fn a_key_works_with_padding_leading_zeros_and_empty_fields() {
    use base64::Engine as _;
    use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};

    let mut all = serde_json::from_str::<Value>(include_str!("signed.json")).unwrap();
    for key in all["keys"].as_array_mut().unwrap() {
        for name in ["n", "e", "x", "y"] {
            if let Some(text) = key[name].as_str() {
                key[name] = URL_SAFE.encode([vec![0], URL_SAFE_NO_PAD.decode(text).unwrap()].concat()).into();
            }
        }
        key["alg"] = "".into();
        key["use"] = "".into();
    }
    let jwts = trusting(&all.to_string());
    for (algorithm, jwt) in all["jwts"].as_object().unwrap() {
        assert_eq!(jwts.identify(jwt.as_str().unwrap(), at(0)).is_ok(), algorithm != "HS256", "{algorithm}");
    }
}

#[test]
fn a_cached_jwt_ends_on_expiry_or_key_removal() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let [short, long] = [100, 1000].map(|end| issuer.sign(&json!({ "exp": end })));
    let streams = [&short, &long].map(|jwt| jwts.identify(jwt, at(0)).unwrap());
    assert!(jwts.identify(&short, at(130)).is_err());
    jwts.abort_expired(&TokenTable::default(), at(130));
    jwts.set_keys(KeySet::parse(issuer.jwks().as_bytes()).unwrap());
    assert_eq!(streams.each_ref().map(|stream| stream.has_expired()), [true, false]);
    jwts.set_keys(KeySet::parse(JwtIssuer::new("1").jwks().as_bytes()).unwrap());
    assert!(streams[1].has_expired() && jwts.identify(&long, at(130)).is_err());
}

#[test]
fn a_jwt_that_a_wrong_clock_expired_opens_streams_again() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let jwt = issuer.sign(&json!({ "exp": 100 }));
    jwts.identify(&jwt, at(0)).unwrap();
    jwts.abort_expired(&TokenTable::default(), at(1_000_000));
    assert!(!jwts.identify(&jwt, at(3)).unwrap().has_expired());
}

#[test]
fn the_cache_is_bounded_and_keeps_jwts_in_use() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let stream = jwts.identify(&issuer.sign(&json!({ "exp": 100 })), at(0)).unwrap().abort_signal.clone();
    for number in 0..=CACHE_MAX {
        jwts.identify(&issuer.sign(&json!({ "number": number })), at(0)).unwrap();
    }
    assert!(jwts.cache().by_hash.len() < CACHE_MAX && !stream.token().is_cancelled());
    jwts.abort_expired(&TokenTable::default(), at(130));
    assert!(stream.token().is_cancelled());
}

#[tokio::test]
async fn unknown_key_ids_do_not_block_valid_jwts() {
    let issuer = JwtIssuer::at("1", 0);
    let from = Owner::from_address(None);
    let (requests, mut received) = mpsc::channel(WAITING_MAX);
    let jwts = Arc::new(JwtVerifier { key_requests: requests, ..trusting(&issuer.jwks()) });
    let mut waiting = Vec::new();
    for _ in 0..WAITING_MAX / 2 {
        let jwts = Arc::clone(&jwts);
        let from = from.clone();
        let made_up = JwtIssuer::new("2").sign(&json!({}));
        tokio::spawn(
            async move { jwts.verify(&made_up, &TokenTable::default(), &from, || UNIX_EPOCH).await },
        );
        waiting.push(received.recv().await);
    }
    jwts.verify(&issuer.sign(&json!({})), &TokenTable::default(), &from, || UNIX_EPOCH).await.unwrap();
}

#[test]
fn entras_tokens_fit_the_default_lifetime() {
    let issuer = JwtIssuer::at("1", 0);
    let lasting = |minutes: u64| issuer.sign(&json!({ "iat": 0, "exp": minutes * 60 }));
    let accepted = [24 * 60 + 5, 28 * 60 + 5, 48 * 60]
        .map(|it| trusting(&issuer.jwks()).identify(&lasting(it), at(300)).is_ok());
    assert_eq!(accepted, [true, true, false]);
}

#[test]
fn without_an_audience_only_the_scopes_of_this_server_count() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts =
        trusting_with(&issuer.jwks(), JwtSettings { grants_claim: "scope".into(), ..JwtSettings::default() });
    let cognito = |audience: Value, scope: &str| issuer.sign(&json!({ "aud": audience, "scope": scope }));
    let identity =
        jwts.identify(&cognito(Value::Null, "billing/admin bbq:admin bbq/publish:jobs"), at(0)).unwrap();
    assert_eq!(identity.grants, [Grant { permission: Permission::Publish, queues: "jobs".parse().unwrap() }]);
    for (audience, scope) in
        [(Value::Null, "bbq:admin"), (Value::Null, "bbq2/admin"), (json!("other"), "bbq/admin")]
    {
        let status = jwts.identify(&cognito(audience, scope), at(0)).unwrap_err().status();
        assert!(status.message().contains("jwt.audience"), "{scope}: {status}");
    }
    assert!(trusting(&issuer.jwks()).identify(&cognito(Value::Null, "bbq/admin"), at(0)).is_err());
}

#[test]
fn each_key_that_fits_is_tried() {
    let key_of =
        |issuer: &JwtIssuer| serde_json::from_str::<Value>(&issuer.jwks()).unwrap()["keys"][0].clone();
    let [first, twin, nameless, stranger] = ["1", "1", "2", "3"].map(|id| JwtIssuer::at(id, 0));
    let mut keys = [&first, &twin, &nameless].map(key_of);
    keys[1]["alg"] = "Ed25519".into();
    keys[2].as_object_mut().unwrap().remove("kid");
    let jwts = trusting(&json!({ "keys": keys }).to_string());
    for issuer in [&first, &twin, &nameless] {
        for algorithm in ["EdDSA", "Ed25519"] {
            jwts.identify(&issuer.sign_as(algorithm, &json!({})), at(0)).unwrap();
        }
        jwts.identify(&issuer.sign_with_header(&json!({ "alg": "EdDSA" }), &json!({})), at(0)).unwrap();
    }
    // Both make the server fetch the keys.
    for new in [stranger, JwtIssuer::at("1", 0)] {
        assert_eq!(jwts.identify(&new.sign(&json!({})), at(0)), Err(Rejection::UnknownJwtKey));
    }
    let critical = json!({ "alg": "EdDSA", "crit": ["b64"], "b64": false });
    assert!(jwts.identify(&first.sign_with_header(&critical, &json!({})), at(0)).is_err());
}

#[test]
fn a_key_that_can_verify_nothing_is_skipped() {
    for key in [
        json!({ "kty": "oct", "k": "AAAA" }),
        json!({ "kty": "RSA", "n": "AAAA", "e": "AQAB" }),
        json!({ "kty": "EC", "crv": "P-521", "x": "AAAA", "y": "AAAA" }),
        json!({ "kty": "OKP", "crv": "Ed25519", "x": "AAAA", "use": "enc" }),
        json!({ "kty": "OKP", "crv": "Ed25519", "x": "AAAA", "key_ops": ["encrypt"] }),
    ] {
        assert!(KeySet::parse(json!({ "keys": [key] }).to_string().as_bytes()).unwrap().is_empty(), "{key}");
    }
}

#[test]
fn a_subject_has_the_grants_of_its_token_until_either_ends() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let table = TokenTable::default();
    let create = |name, pattern: &str| {
        let grants = vec![Grant { permission: Permission::Consume, queues: "jobs".parse().unwrap() }];
        let holder = Holder::Subject(pattern.parse().unwrap());
        table.commit(table.plan_create_for(holder, name, grants, None, at(0)).unwrap())
    };
    let open = |subject: &str, end: u64| {
        let jwt = issuer.sign(&json!({ "sub": subject, "bbq_grants": null, "exp": end }));
        jwts.authenticate(&jwt, &table, at(0))
    };
    let advice = |subject| open(subject, 100).unwrap_err().status().message().to_owned();
    assert!(advice("ns:mail:a").contains("--for jwt:ns:mail:a "));
    assert!(advice("ns:$(id)").contains("--for 'jwt:ns:$(id)' "));
    assert!(!advice("ns:*").contains("--for"));

    let namespace = create("namespace", "ns:mail:*");
    let [short, long] = [100, 1000].map(|end| open("ns:mail:a", end).unwrap());
    assert!(short.name == "namespace" && short.allows(Permission::Consume, "jobs") && !short.is_admin());
    assert!(open("ns:mailer:a", 100).is_err());
    jwts.abort_expired(&table, at(130));
    assert_eq!([&short, &long].map(|stream| stream.has_expired()), [true, false]);

    // One JWT calls again after its subject has got a token of its own, and one only has a stream.
    let [streaming, other] = ["ns:mail:a", "ns:mail:b"].map(|subject| open(subject, 2000).unwrap());
    create("account", "ns:mail:a");
    let specific = open("ns:mail:a", 1000).unwrap();
    assert!(specific.name == "account" && long.has_expired());
    jwts.abort_expired(&table, at(130));
    assert_eq!([&streaming, &specific, &other].map(|stream| stream.has_expired()), [true, false, false]);

    table.commit(table.plan_revoke(&namespace.id, at(0)).unwrap());
    assert!(other.abort_signal.token().is_cancelled());
    assert!(open("ns:mail:b", 2000).is_err());
    assert!(matches!(other.abort_signal.reason(), Some(Rejection::TokenRevoked { .. })));
}
