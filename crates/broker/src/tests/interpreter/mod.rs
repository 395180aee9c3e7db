//! The interpreter for scripts. Each line makes calls to a real broker, through its `Handle`, and may end with
//! `->` and the expected result. A line without `->` must succeed, `-> ?` accepts any result, and
//! `-> all of a b` any order. After each line the broker finishes all that follows from it. The clock is paused,
//! so only `advance` lets time pass. Messages that become ready at the same time go in publish order.
//!
//! ```text
//! LINE                                 MEANING                                   EXAMPLE RESULTS
//! queue q SETTINGS                     create; see `syntax::apply_settings`      exists, conflict, cycle
//! update q SETTINGS                    change some settings                      not-empty, cycle
//! purge q, delete q                                                              3 gone, in-use
//! topic t, drop t                      create or delete a topic                  no-topic
//! topic t discard|refuse               and set what an unroutable message gets
//! bind t q a.* [+k=v], unbind ...      `-` is the empty pattern                  no-queue, no-binding
//!
//! publish q MESSAGES                   see `syntax::parse_message`               full, c=b (a duplicate)
//! send t a.b [+k=v] MESSAGES           publish to a topic                        a.q b.q, unroutable
//! each publish|send ...                an independent publish                    a.q b:QUEUE_FULL
//! prefix publish|send ...              the same, and it stops at a refusal
//! transact ack a#1 publish q c ...     a transaction                             c.q, stale a#1 gone
//! request [owner/]p 5 3 ANY OF THOSE   request 5 of producer p, which has        repeat a b, reused,
//!                                      confirmed all requests before 3           too-old
//!
//! join q s [2 messages] [100 bytes]    open stream s with this credit
//!          [8 concurrent]              and this concurrency
//! delivered q                          what its streams have got since last time s:a#1 s:c#1 t:b#1
//! lease q [2] [30s] [by s]             session s takes messages once             a#1 b#1, none
//! receive q [2] [30s] [by r]           a Receive call                            a#1 b#1, none
//! serve q 20 a b                       receive and ack 20, among them a and b    missed b
//! release q s [uncounted]              s ends its stream, or the server does     2 released
//! resume q t%x a#1 b#1                 session x resumes as stream t             ok expired
//!
//! leave a#1                            the stream that holds it gets no more
//! streams q                            the connected consumers                   s t
//! suspend, unsuspend                   a handover begins, or has failed
//! ack a#1 b#1, extend 10s a#1          one result per receipt                    ok gone, expired
//! ack any a#1                          ack as the SQS endpoint does
//! nack [after 5s|dead|unstarted] a#1
//! snooze 5s a#1
//! fail ERROR a#1                       nack with a reason
//! put back REASON a#1                  snooze for 5 s with a reason
//!
//! hold q %kind|&key paused [5s]        also `resumed`, `unlimited`, or a rate    unsupported
//!                                      such as 2/1s
//! holds q                              with the messages known to wait           %mail:3 &k:0
//!
//! job q x                              the newest message with the id x          a running, a acked 42
//! cancel q x                                                                     cancelled, requested
//! complete a#1 42                      ack with a result
//! outcomes q                           newest first                              b:acked a:replaced
//!
//! remove q a b                         delete messages in any state              2 gone
//! promote q a b                        end their delays                          1 promoted
//! redrive d [a' b']                    move dead letters back to their source    a'' b'', none
//!
//! schedule s q EXPRESSION              create a schedule
//! problem s                            whether it waits for the clock            waiting, none
//! times q                              `bbq-scheduled-at` of its messages, from  20s 40s
//!                                      the start of the script
//!
//! advance 30s                          let time pass, in one jump
//! clock +3600s, clock -100s            step the wall clock
//! restart [after 10s] [SETTINGS]       kill the broker and start it again; see   1 released
//!                                      `syntax::apply_broker_settings`
//!
//! depth q                              also delayed, dead and blocked, if any    1 ready 2 leased
//! bytes q                              the stored size of its messages           30
//! ready q                              the ready messages, in publish order      a#2 b c
//! leased q h                           leased messages whose labels start with h 2
//! uncounted a, reason a                uncounted attempts; dead-letter reason    2, max_attempts
//! crashes a, failure a                 crashes held against it; last failure     1, s: the lease expired
//! errors a, unhandled a                earlier errors; why it was put back       first second, none
//! deadline                             the time until a lease or a delay ends    30s, none
//! ```
//!
//! A message is its label or `queue/sequence`, and `a'` is the dead letter of `a`. A receipt is
//! `message#attempt` or `message#attempt@epoch`, where the attempt counts all deliveries. A consumer named `s%x`
//! belongs to session `x`. `a{1..3}` stands for `a1 a2 a3`.

mod admin;
mod consume;
mod env;
mod holds;
mod jobs;
mod names;
mod publish;
mod schedules;
mod script;
mod server;
mod syntax;

use bbq_types::{Millis, Retry, TopicSettings};

use self::admin::{binding, gone};
use self::publish::producer_request;
use self::script::{Outcome, Reply, Script};
use self::server::Storage;
use self::syntax::{error_name, number, parse_duration, split_words};
use crate::{AfterRefusal, Disconnect, Settlement};

/// A call that takes this long on the paused clock will never return.
const LINE_TIMEOUT: Millis = Millis::seconds(1_000_000);

/// Runs a script with each kind of [`Storage`], and panics if a line has an unexpected result.
pub fn check(text: &str) {
    run_paused(run_script(text, Storage::Memory));
    run_paused(run_script(text, Storage::Disk));
}

/// Like [`check`], for a script about an order of deliveries that paging may change.
pub fn check_unpaged(text: &str) {
    run_paused(run_script(text, Storage::Memory));
}

fn run_paused(future: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(future);
}

/// Goes on after an unexpected result, so that the output of a failing test shows all of them.
async fn run_script(text: &str, storage: Storage) {
    println!("with storage in {storage:?}:");
    let mut script = Script::new(storage);
    let mut failures = Vec::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        println!("    {line}");
        let mut sides = line.split("->").map(split_words);
        let words = sides.next().unwrap_or_default();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let outcome = tokio::time::timeout(LINE_TIMEOUT.into(), run_line(&mut script, &words)).await;
        script.quiesce().await;
        let reply =
            outcome.expect("the line ends").unwrap_or_else(|error| Reply::Required(error_name(&error)));
        match (reply, sides.next().map(|words| words.join(" "))) {
            (Reply::Optional(_), None) => {}
            (Reply::Optional(text) | Reply::Required(text), Some(expected)) if is_match(&text, &expected) => {
            }
            (Reply::Optional(text) | Reply::Required(text), _) => {
                println!("        BUT GAVE {text}");
                failures.push(format!("`{line}` gave {text}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    crate::tests::stored_journals::record::save_script(&format!("{storage:?}"));
}

fn is_match(result: &str, expected: &str) -> bool {
    let sorted = |text| {
        let mut words = split_words(text);
        words.sort_unstable();
        words
    };
    match expected.strip_prefix("all of ") {
        Some(items) => sorted(items) == sorted(result),
        None => expected == result || expected == "?",
    }
}

async fn run_line(script: &mut Script, words: &[&str]) -> Outcome {
    let nack = |retry| Settlement::Nack { retry, reason: "".into() };
    let handle = script.handle().clone();
    match words {
        ["queue", queue, settings @ ..] => script.create(queue, settings).await,
        ["update", queue, settings @ ..] => script.update(queue, settings).await,
        ["purge", queue] => handle.purge(queue.parse().unwrap()).await.map(gone),
        ["delete", queue] => handle.delete(queue.parse().unwrap()).await.map(gone),
        ["topic", topic] => handle.create_topic(topic.parse().unwrap()).await.map(|_| Reply::ok()),
        ["topic", topic, fate @ ("discard" | "refuse")] => {
            handle.create_topic(topic.parse().unwrap()).await?;
            let settings = TopicSettings { discard_unroutable: *fate == "discard" };
            handle.update_topic(topic.parse().unwrap(), settings).await.map(|_| Reply::ok())
        }
        ["drop", topic] => handle.delete_topic(topic.parse().unwrap()).await.map(|()| Reply::ok()),
        ["bind", topic, queue, pattern, pairs @ ..] => {
            handle.bind(topic.parse().unwrap(), binding(queue, pattern, pairs)).await.map(|()| Reply::ok())
        }
        ["unbind", topic, queue, pattern, pairs @ ..] => {
            handle.unbind(topic.parse().unwrap(), binding(queue, pattern, pairs)).await.map(|()| Reply::ok())
        }

        ["publish", ..] => script.publish(None, words).await,
        ["send", ..] => script.transact(None, words).await,
        ["request", producer, sequence, unconfirmed, rest @ ..] => {
            let id = Some(producer_request(producer, sequence, unconfirmed, rest));
            match rest {
                ["publish", ..] => script.publish(id, rest).await,
                ["each", part @ ..] => script.publish_each(id, part, AfterRefusal::Continue).await,
                ["prefix", part @ ..] => script.publish_each(id, part, AfterRefusal::Stop).await,
                ["transact", parts @ ..] | parts => script.transact(id, parts).await,
            }
        }
        ["each", part @ ..] => script.publish_each(None, part, AfterRefusal::Continue).await,
        ["prefix", part @ ..] => script.publish_each(None, part, AfterRefusal::Stop).await,
        ["transact", parts @ ..] => script.transact(None, parts).await,

        ["join", queue, name, credit @ ..] => script.join(queue, name, credit).await,
        ["delivered", queue] => Ok(script.delivered(queue)),
        ["lease", queue, terms @ ..] => script.lease(queue, terms).await,
        ["receive", queue, terms @ ..] => script.receive(queue, terms).await,
        ["serve", queue, count, wanted @ ..] => script.serve(queue, number(count), wanted).await,
        ["release", queue, name] => script.release(queue, name, Disconnect::Closed).await,
        ["release", queue, name, "uncounted"] => script.release(queue, name, Disconnect::Server).await,
        ["resume", queue, name, receipts @ ..] => script.resume(queue, name, receipts).await,

        ["leave", receipts @ ..] => script.leave(receipts).await,
        ["streams", queue] => script.connected(queue).await,
        ["suspend"] => script.handle().suspend_leases().await.map(|()| Reply::ok()),
        ["unsuspend"] => script.handle().resume_leases().await.map(|()| Reply::ok()),
        ["ack", "any", receipts @ ..] => script.settle(receipts, Settlement::AckAnyAttempt).await,
        ["ack", receipts @ ..] => script.settle(receipts, Settlement::Ack).await,
        ["extend", duration, receipts @ ..] => {
            script.settle(receipts, Settlement::Extend(Some(parse_duration(duration)))).await
        }
        ["nack", "after", delay, receipts @ ..] => {
            script.settle(receipts, nack(Retry::After(parse_duration(delay)))).await
        }
        ["nack", "unstarted", receipts @ ..] => script.settle(receipts, nack(Retry::Unstarted)).await,
        ["nack", "dead", receipts @ ..] => script.settle(receipts, nack(Retry::Never)).await,
        ["nack", receipts @ ..] => script.settle(receipts, nack(Retry::Backoff)).await,
        ["snooze", delay, receipts @ ..] => {
            script.settle(receipts, nack(Retry::Snooze(parse_duration(delay)))).await
        }

        ["fail", error, receipts @ ..] => {
            script.settle(receipts, Settlement::Nack { retry: Retry::Backoff, reason: (*error).into() }).await
        }
        ["put", "back", reason, receipts @ ..] => {
            let retry = Retry::Snooze(Millis::seconds(5));
            script.settle(receipts, Settlement::Nack { retry, reason: (*reason).into() }).await
        }

        ["hold", queue, group, change @ ..] => script.hold(queue, group, change).await,
        ["holds", queue] => script.holds(queue).await,

        ["job", queue, id] => script.job(queue, id).await,
        ["cancel", queue, id] => script.cancel(queue, id).await,
        ["complete", receipt, result] => {
            let result =
                (script.names.receipt(receipt), bbq_types::AckResult::Kept((*result).to_owned().into()));
            script.settle(&[receipt], Settlement::AckWithResults(vec![result])).await
        }
        ["outcomes", queue] => script.outcomes(queue).await,

        ["remove", queue, labels @ ..] => script.remove(queue, labels).await,
        ["promote", queue, labels @ ..] => script.promote(queue, labels).await,
        ["redrive", queue, labels @ ..] => script.redrive(queue, labels).await,

        ["schedule", name, queue, expression @ ..] => script.schedule(name, queue, expression).await,
        ["problem", name] => script.problem(name).await,
        ["times", queue] => script.times(queue).await,

        ["clock", step] => script.step_clock(step).await,
        ["advance", duration] => {
            tokio::time::advance(parse_duration(duration).into()).await;
            Ok(Reply::ok())
        }
        ["restart", "after", downtime, settings @ ..] => {
            script.restart(parse_duration(downtime), settings).await
        }
        ["restart", settings @ ..] => script.restart(Millis::default(), settings).await,

        ["depth", queue] => script.depth(queue).await,
        ["bytes", queue] => {
            Ok(Reply::Required(handle.show(queue.parse().unwrap()).await?.depth.bytes.to_string()))
        }
        ["ready", queue] => script.ready(queue).await,
        ["leased", queue, prefix] => script.count_leased(queue, prefix).await,
        ["reason", label] => script.reason(label).await,
        ["uncounted", label] => script.describe(label, |state| Some(state.uncounted.to_string())).await,
        ["crashes", label] => {
            script
                .describe(label, |state| Some(state.history.as_ref().map_or(0, |it| it.crashes).to_string()))
                .await
        }
        ["failure", label] => {
            let failure = |state: &bbq_types::DeliveryState| {
                state.last_failure().map(|failure| format!("{}: {}", failure.consumer.name, failure.error))
            };
            script.describe(label, failure).await
        }
        ["errors", label] => {
            let errors = |state: &bbq_types::DeliveryState| {
                Some(syntax::list(state.earlier_errors().iter().map(|it| it.error.to_string())))
            };
            script.describe(label, errors).await
        }
        ["unhandled", label] => {
            script.describe(label, |state| Some(state.unhandled()?.reason.to_string())).await
        }
        ["deadline"] => script.deadline().await,
        _ => panic!("no such line: {}", words.join(" ")),
    }
}
