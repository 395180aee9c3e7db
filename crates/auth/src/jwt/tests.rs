use std::time::{Duration, UNIX_EPOCH};

use bbq_harness::issuer::JwtIssuer;
use serde_json::{Value, json};

use super::*;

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
        assert_eq!(jwts.authenticate(&issuer.sign(&good), at(1000)).unwrap().name, "jwt:mail");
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
        (JwtIssuer::new("1").sign(&json!({})), "signature"),
        (JwtIssuer::new("2").sign(&json!({})), "`kid`"),
        (issuer.sign_as("none", &json!({})), "not signed"),
        (issuer.sign_as("HS256", &json!({})), "not for the algorithm HS256"),
        ("..".to_owned(), "malformed"),
    ];
    for (jwt, problem) in
        claims.map(|(claims, problem)| (issuer.sign(&claims), problem)).into_iter().chain(signatures)
    {
        let status = jwts.authenticate(&jwt, at(1000)).expect_err(problem).status();
        assert!(status.message().contains(problem), "{problem}: {status}");
    }
}

#[test]
fn the_lifetime_is_bounded_whatever_iat_says() {
    const NOW: u64 = 1_000_000;
    const DAY: u64 = 86_400;
    let issuer = JwtIssuer::at("1", NOW);
    let jwts = trusting(&issuer.jwks());
    let unlimited =
        trusting_with(&issuer.jwks(), JwtSettings { lifetime_max_ms: 0, ..JwtSettings::default() });
    for good in [json!({ "exp": NOW + DAY }), json!({ "iat": NOW + 30, "exp": NOW + 30 + DAY })] {
        jwts.authenticate(&issuer.sign(&good), at(NOW)).unwrap();
    }
    for bad in [
        json!({ "exp": NOW + DAY + 31 }),
        json!({ "iat": NOW - DAY, "exp": NOW + 1 }),
        json!({ "iat": NOW + 99 * DAY, "exp": NOW + 100 * DAY }),
        json!({ "iat": "now", "exp": NOW + 100 * DAY }),
    ] {
        let status = jwts.authenticate(&issuer.sign(&bad), at(NOW)).unwrap_err().status();
        assert!(status.message().contains("jwt.lifetime_max_ms"), "{bad}: {status}");
        unlimited.authenticate(&issuer.sign(&bad), at(NOW)).unwrap();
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
        trusting_with(&issuer.jwks(), settings).authenticate(&issuer.sign(&claims), at(0))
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
        assert_eq!(jwts.authenticate(jwt, at(0)).is_ok(), algorithm != "HS256", "{algorithm}");
        let mut forged = jwt.to_owned();
        let index = jwt.len() - 9;
        forged.replace_range(index..=index, if jwt[index..].starts_with('A') { "B" } else { "A" });
        assert!(jwts.authenticate(&forged, at(0)).is_err(), "{algorithm}");
    }
}

#[test]
fn a_cached_jwt_ends_on_expiry_or_key_removal() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let [short, long] = [100, 1000].map(|end| issuer.sign(&json!({ "exp": end })));
    let streams = [&short, &long].map(|jwt| jwts.authenticate(jwt, at(0)).unwrap());
    assert!(jwts.authenticate(&short, at(130)).is_err());
    jwts.abort_expired(at(130));
    jwts.set_keys(KeySet::parse(issuer.jwks().as_bytes()).unwrap());
    assert_eq!(streams.each_ref().map(|stream| stream.has_expired()), [true, false]);
    jwts.set_keys(KeySet::parse(JwtIssuer::new("1").jwks().as_bytes()).unwrap());
    assert!(streams[1].has_expired() && jwts.authenticate(&long, at(130)).is_err());
}

#[test]
fn a_jwt_that_a_wrong_clock_expired_opens_streams_again() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let jwt = issuer.sign(&json!({ "exp": 100 }));
    jwts.authenticate(&jwt, at(0)).unwrap();
    jwts.abort_expired(at(1_000_000));
    assert!(!jwts.authenticate(&jwt, at(3)).unwrap().has_expired());
}

#[test]
fn the_cache_is_bounded_and_keeps_jwts_in_use() {
    let issuer = JwtIssuer::at("1", 0);
    let jwts = trusting(&issuer.jwks());
    let stream = jwts.authenticate(&issuer.sign(&json!({ "exp": 100 })), at(0)).unwrap().abort_signal.clone();
    for number in 0..=CACHE_MAX {
        jwts.authenticate(&issuer.sign(&json!({ "number": number })), at(0)).unwrap();
    }
    assert!(jwts.cache().by_hash.len() < CACHE_MAX && !stream.token().is_cancelled());
    jwts.abort_expired(at(130));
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
        tokio::spawn(async move { jwts.verify(&made_up, &from, || UNIX_EPOCH).await });
        waiting.push(received.recv().await);
    }
    jwts.verify(&issuer.sign(&json!({})), &from, || UNIX_EPOCH).await.unwrap();
}
