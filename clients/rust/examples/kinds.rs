//! The example of the README's section "Kinds of job". A test compares the two.

use std::time::Duration;

use bbq_client::{Client, Delivery, Error, HandlerError, Kind, Router};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Welcome {
    user_id: i64,
}

const WELCOME: Kind<Welcome> =
    Kind::new("welcome").queue("shop").attempts(5).timeout(Duration::from_secs(30));
const DIGEST: Kind<()> = Kind::new("digest").queue("reports");

async fn welcome(_: Delivery, Welcome { user_id }: Welcome) -> Result<(), HandlerError> {
    println!("welcome, user {user_id}");
    Ok(())
}

async fn give_up(_: Delivery, welcome: Option<Welcome>, error: HandlerError) -> Result<(), HandlerError> {
    eprintln!("no welcome for {:?}: {error}", welcome.map(|welcome| welcome.user_id));
    Ok(())
}

async fn digest(_: Delivery, (): ()) -> Result<(), HandlerError> {
    println!("the digest");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    WELCOME.enqueue(&client, &Welcome { user_id: 7 }).id("welcome-7").delay(Duration::from_secs(1)).await?;

    let router = Router::new()
        .handle(WELCOME, welcome)
        .on_failure(WELCOME, give_up)
        .handle(DIGEST, digest)
        .cron(DIGEST, "0 3 * * *", "Europe/Berlin", &());
    router.work(&client).concurrency(8).await
}
