//! Tokens that the server rejects: when the client waits for a new one, and when it fails.

use std::path::Path;

use bbq_client::{Client, Profile, Transport};
use tonic::{Code, Status};

use crate::{
    fake::{Fake, published, refusal},
    within,
};

fn bad_token() -> Status {
    refusal(Code::Unauthenticated, "BAD_TOKEN", None)
}

async fn client_with_token_file(fake: &Fake, file: &Path) -> Client {
    std::fs::write(file, "old").unwrap();
    let profile = Profile { token: None, token_file: Some(file.into()), ..fake.profile(Transport::Auto) };
    within(Client::connect(profile)).await.unwrap()
}

async fn publish_once(fake: &mut Fake, client: &Client) {
    let respond = async { fake.publish().await.respond(published(1, 1)) };
    assert_eq!(
        within(async { tokio::join!(client.publish("q", "a"), respond).0 }).await.map(|it| it.sequence),
        Ok(1)
    );
}

#[tokio::test]
async fn a_call_waits_for_its_token_file_to_be_renewed() {
    let mut fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("token");
    let client = client_with_token_file(&fake, &file).await;
    publish_once(&mut fake, &client).await;

    let publish = tokio::spawn(async move { client.publish("q", "b").await });
    let call = fake.publish().await;
    std::fs::remove_file(&file).unwrap();
    call.respond(Err(bad_token()));
    let call = fake.publish().await;
    std::fs::write(&file, "new").unwrap();
    call.respond(Err(bad_token()));
    let call = fake.publish().await;
    assert_eq!(call.metadata.get("authorization").unwrap(), "Bearer new");
    call.respond(published(2, 1));
    assert_eq!(within(publish).await.unwrap().map(|it| it.sequence), Ok(2));
}

#[tokio::test]
async fn an_idle_subscription_outlasts_the_revocation_of_its_token_file() {
    let mut fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let client = client_with_token_file(&fake, &directory.path().join("token")).await;
    let mut subscription = within(client.subscribe("q").start()).await.unwrap();
    fake.stream().await.end(refusal(Code::Unauthenticated, "TOKEN_REVOKED", None)).await;
    fake.stream().await.end(bad_token()).await;
    let stream = fake.stream().await;
    stream.deliver([1]).await;
    assert_eq!(within(subscription.next()).await.unwrap().unwrap().sequence(), 1);
}

#[tokio::test]
async fn a_literal_token_or_one_that_was_never_accepted_fails_at_once() {
    let mut fake = Fake::start().await;
    let directory = tempfile::tempdir().unwrap();
    let literal = fake.client(Transport::Auto).await;
    publish_once(&mut fake, &literal).await;
    let never_accepted = client_with_token_file(&fake, &directory.path().join("token")).await;
    for client in [literal, never_accepted] {
        let publish = tokio::spawn(async move { client.publish("q", "a").await });
        fake.publish().await.respond(Err(bad_token()));
        assert_eq!(within(publish).await.unwrap().unwrap_err().reason(), Some("BAD_TOKEN"));
    }
}
