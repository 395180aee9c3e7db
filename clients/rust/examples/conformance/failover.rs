//! Scenarios for transport fallback and node failover.

use std::time::Duration;

use bbq_client::proto::QueueSettings;
use bbq_client::{Client, Error, PageRequest, Profile, Transport};
use tokio::time::Instant;

use crate::context::{Context, LONG_LEASE, PROMPT, TIMEOUT, expect_eq, next};
use crate::host::Host;
use crate::{Failure, Outcome};

pub async fn auto(context: &Context) -> Outcome {
    context.create(QueueSettings::default()).await?;
    let reply = Host::ask("port").await?;
    let path = reply["profile"].as_str().ok_or("no profile")?;
    let profile = Profile { transport: Transport::Auto, ..Profile::load(path)? };
    let failed = connect(&profile).await?;
    expect_eq("connecting to nobody", matches!(failed, Err(Error::Connect { .. })), true)?;
    Host::ask("open-port").await?;
    let connecting = async {
        // A busy machine may be slow once, but a client that waits for UDP to time out is slow every time.
        loop {
            let (transport, took) = transport_used(context, &profile).await?;
            expect_eq("where UDP is blocked", transport.as_str(), "h2")?;
            if took < PROMPT {
                return Ok::<_, Failure>(());
            }
        }
    };
    tokio::time::timeout(TIMEOUT, connecting).await.map_err(|_| "HTTP/2 waits for HTTP/3")??;
    let own = Profile { transport: Transport::Auto, ..context.profile.clone() };
    let winning = async {
        // On a busy machine the handshake may take more than the second that it gets, so retry.
        while transport_used(context, &own).await?.0 != "h3" {}
        Ok(())
    };
    tokio::time::timeout(TIMEOUT, winning).await.unwrap_or_else(|_| Err("HTTP/3 never wins".into()))
}

pub async fn node_lost(context: &Context) -> Outcome {
    let reply = Host::ask("cluster").await?;
    let path = reply["profile"].as_str().ok_or("no profile")?;
    let profile = Profile { transport: context.profile.transport, ..Profile::load(path)? };
    let client = connect(&profile).await??;
    client.ensure_queue(&context.queue).await?;
    let mut subscription = client.subscribe(&context.queue).lease_duration(LONG_LEASE).start().await?;
    for body in ["before", "after"] {
        client.publish(&context.queue, body).await?;
        let delivery = next(&mut subscription).await?;
        expect_eq("the message", &delivery.body()[..], body.as_bytes())?;
        delivery.ack().await?;
        if body == "before" {
            Host::ask("end-node").await?;
        }
    }
    client.close().await;
    Ok(())
}

async fn connect(profile: &Profile) -> Result<Result<Client, Error>, Failure> {
    let connecting = tokio::time::timeout(TIMEOUT, Client::connect(profile.clone())).await;
    connecting.map_err(|_| format!("neither connected nor failed within {TIMEOUT:?}").into())
}

/// Publishes and consumes a message on a new connection. Returns its transport and how long connecting took.
async fn transport_used(context: &Context, profile: &Profile) -> Result<(String, Duration), Failure> {
    let since = Instant::now();
    let client = connect(profile).await??;
    let took = since.elapsed();
    client.publish(&context.queue, "x").await?;
    let mut subscription = client.subscribe(&context.queue).lease_duration(LONG_LEASE).start().await?;
    let delivery = next(&mut subscription).await?;
    let leases = client.leases(&context.queue, PageRequest::default()).await?;
    delivery.ack().await?;
    subscription.close().await;
    client.close().await;
    let [lease] = &leases.items[..] else { return Err("not one lease".into()) };
    Ok((lease.transport.clone(), took))
}
