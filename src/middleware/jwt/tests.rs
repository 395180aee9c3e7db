#[path = "../../../tests/support/issuer.rs"]
mod issuer;

use std::time::{Duration, UNIX_EPOCH};

use issuer::JwtIssuer;
use serde_json::{Value, json};

use super::*;

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

fn trusting(jwks: &str) -> Jwts {
    let settings = JwtSettings { issuer: "issuer".into(), audience: "bbq".into(), ..JwtSettings::default() };
    let (jwts, _) = Jwts::new(settings);
    jwts.set_keys(KeySet::parse(jwks.as_bytes()).unwrap());
    jwts
}

#[test]
fn a_jwt_that_does_not_count_is_told_why() {
    let issuer = JwtIssuer::new("1");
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
        (issuer.sign_as("HS256", &json!({})), "not for HS256"),
        ("..".to_owned(), "malformed"),
    ];
    for (jwt, why) in claims.map(|(claims, why)| (issuer.sign(&claims), why)).into_iter().chain(signatures) {
        let status = jwts.authenticate(&jwt, at(1000)).expect_err(why).status();
        assert!(status.message().contains(why), "{why}: {status}");
    }
}

/// PyJWT signed them.
#[test]
fn each_algorithm_takes_its_own_signature_and_no_other() {
    let jwks = include_str!("signed.json");
    let (jwts, all) = (trusting(jwks), serde_json::from_str::<Value>(jwks).unwrap());
    for (algorithm, jwt) in all["jwts"].as_object().unwrap() {
        let jwt = jwt.as_str().unwrap();
        assert_eq!(jwts.authenticate(jwt, at(0)).is_ok(), algorithm != "HS256", "{algorithm}");
        let (mut forged, place) = (jwt.to_owned(), jwt.len() - 9);
        forged.replace_range(place..=place, if jwt[place..].starts_with('A') { "B" } else { "A" });
        assert!(jwts.authenticate(&forged, at(0)).is_err(), "{algorithm}");
    }
}

#[test]
fn a_known_jwt_ends_with_its_time_or_its_key() {
    let issuer = JwtIssuer::new("1");
    let jwts = trusting(&issuer.jwks());
    let [short, long] = [100, 1000].map(|end| issuer.sign(&json!({ "exp": end })));
    let streams = [&short, &long].map(|jwt| jwts.authenticate(jwt, at(0)).unwrap());
    assert!(jwts.authenticate(&short, at(130)).is_err());
    jwts.end_expired(at(130));
    jwts.set_keys(KeySet::parse(issuer.jwks().as_bytes()).unwrap());
    assert_eq!(streams.each_ref().map(|stream| stream.has_expired()), [true, false]);
    jwts.set_keys(KeySet::parse(JwtIssuer::new("1").jwks().as_bytes()).unwrap());
    assert!(streams[1].has_expired() && jwts.authenticate(&long, at(130)).is_err());
}

#[test]
fn a_flood_of_good_jwts_fills_no_memory_and_ends_no_stream() {
    let issuer = JwtIssuer::new("1");
    let jwts = trusting(&issuer.jwks());
    let stream = jwts.authenticate(&issuer.sign(&json!({ "exp": 100 })), at(0)).unwrap().ended.clone();
    for number in 0..=KNOWN_MAX {
        jwts.authenticate(&issuer.sign(&json!({ "number": number })), at(0)).unwrap();
    }
    assert!(jwts.known().by_hash.len() < KNOWN_MAX && !stream.token().is_cancelled());
    jwts.end_expired(at(130));
    assert!(stream.token().is_cancelled());
}

#[tokio::test]
async fn calls_that_wait_for_a_key_keep_out_no_other_jwt_of_their_address() {
    let (issuer, from) = (JwtIssuer::new("1"), Owner::from_address(None));
    let (requests, mut asked) = mpsc::channel(WAITING_MAX);
    let jwts = Arc::new(Jwts { requests, ..trusting(&issuer.jwks()) });
    let mut waiting = Vec::new();
    for _ in 0..WAITING_MAX / 2 {
        let (jwts, from, made_up) = (Arc::clone(&jwts), from.clone(), JwtIssuer::new("2").sign(&json!({})));
        tokio::spawn(async move { jwts.check(&made_up, &from, || UNIX_EPOCH).await });
        waiting.push(asked.recv().await);
    }
    jwts.check(&issuer.sign(&json!({})), &from, || UNIX_EPOCH).await.unwrap();
}
