//! The lines about schedules and the wall clock.

use bbq_api::proto;
use bbq_types::Millis;
use prost::Message as _;

use super::script::{Outcome, Reply, Script};
use super::server::START_US;
use super::syntax::{format_duration, list, parse_duration};
use crate::RunMode;
use crate::tests::schedule_spec;

impl Script {
    pub(super) async fn schedule(&mut self, name: &str, queue: &str, expression: &[&str]) -> Outcome {
        let spec = schedule_spec(&expression.join(" "), &queue.parse().unwrap());
        self.handle().put_schedule(name.parse().unwrap(), spec, String::new(), None, RunMode::Real).await?;
        Ok(Reply::ok())
    }

    pub(super) async fn problem(&mut self, name: &str) -> Outcome {
        let problem = self.handle().schedule(name.parse().unwrap()).await?.problem;
        let is_waiting = problem.starts_with("the clock was set back");
        Ok(Reply::Required(if is_waiting {
            "waiting".to_owned()
        } else {
            list(problem.lines().map(Into::into))
        }))
    }

    pub(super) async fn times(&mut self, queue: &str) -> Outcome {
        let mut times = Vec::new();
        for peeked in self.peek(queue).await?.1 {
            let attributes = proto::Message::decode(peeked.message.content.message()).unwrap().attributes;
            let at: jiff::Timestamp = attributes["bbq-scheduled-at"].parse().unwrap();
            let since_start = at.as_millisecond() - (START_US / 1000).cast_signed();
            let sign = if since_start < 0 { "-" } else { "" };
            times.push(format!("{sign}{}", format_duration(Millis(since_start.unsigned_abs()))));
        }
        Ok(Reply::Required(list(times)))
    }

    /// Steps the wall clock, and lets the broker see that. It takes a millisecond.
    pub(super) async fn step_clock(&mut self, step: &str) -> Outcome {
        let (sign, length) = step.split_at(1);
        let length = parse_duration(length).0.cast_signed();
        self.server.step_clock(if sign == "-" { -length } else { length });
        tokio::time::advance(Millis(1).into()).await;
        self.queues().await.map(|_| Reply::ok())
    }
}
