//! For each client, a program that enqueues a task or a job of a kind to the queue `mails`, and then works.

/// The job prints `sent to 7`.
pub fn source(language: &str) -> &'static str {
    match language {
        "python" => PYTHON,
        "typescript" => TYPESCRIPT,
        "go" => GO,
        "java" => JAVA,
        "rust" => RUST,
        _ => panic!("there is no program in {language}"),
    }
}

/// It ends in the command `bbq-worker`.
const PYTHON: &str = r#"
import sys
from bbq_client.tasks import Tasks, command

tasks = Tasks(queue="mails")

@tasks.task
def send(user: int) -> None:
    print(f"sent to {user}", flush=True)

send.enqueue(7)
sys.argv = ["bbq-worker", "__main__"]
command.main()
"#;

const TYPESCRIPT: &str = r#"
import { Tasks } from "bbq-client";

const tasks = new Tasks({ queue: "mails" });
const send = tasks.task("send", async (user: number) => console.log(`sent to ${user}`));
await send.enqueue(7);
await tasks.work();
await tasks.close();
"#;

const GO: &str = r#"
package main

import (
	"context"
	"fmt"
	"log"

	bbq "bbq.internal/client"
)

func main() {
	ctx := context.Background()
	client, err := bbq.Connect(ctx)
	if err != nil {
		log.Fatal(err)
	}
	send := bbq.NewKind[int]("send", bbq.Queue("mails"))
	if _, err := send.Enqueue(ctx, client, 7); err != nil {
		log.Fatal(err)
	}
	var router bbq.Router
	send.Register(&router, func(_ context.Context, _ *bbq.Delivery, user int) error {
		_, err := fmt.Println("sent to", user)
		return err
	})
	log.Fatal(client.WorkRouter(ctx, &router))
}
"#;

const JAVA: &str = r#"
import bbq.client.*;

void main() {
  var send = Kind.of("send", Integer.class).queue("mails");
  try (var client = Client.connect()) {
    send.enqueue(client, 7);
    client.work(new Router().on(send, (job, user) -> { IO.println("sent to " + user); }));
  }
}
"#;

const RUST: &str = r#"
use bbq_client::{Client, Delivery, Error, HandlerError, Kind, Router};

const SEND: Kind<u32> = Kind::new("send").queue("mails");

async fn send(_: Delivery, user: u32) -> Result<(), HandlerError> {
    println!("sent to {user}");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let client = Client::from_env().await?;
    SEND.enqueue(&client, &7).await?;
    Router::new().handle(SEND, send).work(&client).await
}
"#;
