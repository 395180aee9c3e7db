//! `bbq info`: shows the server's version and limits, and the grants of the caller's token.
//!
//! Not to be confused with `bbq serve`, which runs a server.

use anyhow::Result;
use bbq_client::proto;
use clap::Args;
use indicatif::{BinaryBytes, HumanCount};

use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::output::Output;
use crate::record::{self, json_object};

#[derive(Debug, Args)]
pub struct ServerInfoArgs {}

impl ServerInfoArgs {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            print_server_info(client.get_server().await?, &mut Output::new(global))
        })
        .await
    }
}

fn print_server_info(server: proto::GetServerResponse, output: &mut Output) -> Result<()> {
    let proto::GetServerResponse { version, limits, token_name, grants, .. } = server;
    let limits = limits.unwrap_or_default();
    let grants: Vec<_> = grants.iter().map(record::format_grant).collect();
    let text = format!(
        "version                 {version}\n\
             token                   {token_name}: {}\n\
             message_bytes           {}\n\
             request_bytes           {}\n\
             batch_items             {}\n\
             in_flight_messages      {}\n\
             in_flight_bytes         {}",
        grants.join(", "),
        BinaryBytes(limits.message_bytes),
        BinaryBytes(limits.request_bytes),
        HumanCount(limits.batch_items),
        HumanCount(limits.in_flight_messages.into()),
        BinaryBytes(limits.in_flight_bytes),
    );
    let json = json_object([
        ("version", version.into()),
        ("token", token_name.into()),
        ("grants", grants.into()),
        ("message_bytes", limits.message_bytes.into()),
        ("request_bytes", limits.request_bytes.into()),
        ("batch_items", limits.batch_items.into()),
        ("in_flight_messages", limits.in_flight_messages.into()),
        ("in_flight_bytes", limits.in_flight_bytes.into()),
    ]);
    output.print_result(text, &json.into())
}
