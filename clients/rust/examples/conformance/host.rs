//! The protocol with the test harness that runs this process: JSON lines on stdin and stdout.

use std::error::Error;
use std::process::ExitCode;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::Failure;

/// The test harness.
pub struct Host;

impl Host {
    /// Asks the harness for an action, such as `restart`, and returns its reply once that is done.
    pub async fn ask(what: &str) -> Result<Value, Failure> {
        println!("{}", json!({ "ask": what }));
        let mut line = String::new();
        BufReader::new(tokio::io::stdin()).read_line(&mut line).await?;
        let reply: Value = serde_json::from_str(&line)?;
        if reply["done"] == what { Ok(reply) } else { Err(format!("{what} is not done: {line}").into()) }
    }

    pub fn passed() -> ExitCode {
        println!("{}", json!({ "result": "passed" }));
        ExitCode::SUCCESS
    }

    pub fn failed(why: &(dyn Error + 'static)) -> ExitCode {
        eprintln!("{why}");
        println!("{}", json!({ "result": "failed", "why": why.to_string() }));
        ExitCode::FAILURE
    }
}
