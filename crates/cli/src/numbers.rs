//! Decides which message a sequence number on the command line means.
//!
//! A dead letter has two numbers: one in its source queue, which the worker has logged, and a new one in the
//! dead-letter queue, which listings show.
//!
//! Invariant: a number selects the message that had it in the queue that the command names, or the command fails.

use anyhow::{Result, bail, ensure};
use bbq_client::{Client, MessageSelector};

use crate::inspect::collect_pages;

/// The two numbers of a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DeadLetter {
    in_source: u64,
    in_dead_letter_queue: u64,
}

/// Refuses sequence numbers among failed messages, which come from two queues that each number their own.
/// `command` is the one that takes the numbers of `queue` itself.
pub(super) fn check_unambiguous(selector: &MessageSelector, queue: &str, command: &str) -> Result<()> {
    ensure!(
        !selector.failed || selector.sequences.is_empty() || !selector.source_queue.is_empty(),
        "a number can name a message in {queue} or in its dead-letter queue; for one that `bbq peek {queue}` \
         lists, use `bbq {command} {queue} NUMBER`, and for one that has moved, add `--source {queue}`"
    );
    Ok(())
}

/// If `selector` lists dead letters of `queue`, translates their numbers into those of the dead-letter queue, which
/// the server expects. A number that no dead letter has stays, so that the server reports it as missing.
pub(super) async fn resolve(
    client: &Client,
    queue: &str,
    selector: MessageSelector,
) -> Result<MessageSelector> {
    if selector.sequences.is_empty() || selector.source_queue != queue {
        return Ok(selector);
    }
    let own = MessageSelector { source_queue: queue.to_owned(), ..MessageSelector::default() };
    let numbers = &selector.sequences;
    let logged =
        find(client, queue, MessageSelector { source_sequences: numbers.clone(), ..own.clone() }).await?;
    let listed = find(client, queue, MessageSelector { sequences: numbers.clone(), ..own }).await?;
    let mut sequences = Vec::new();
    for &number in numbers {
        let meant: Vec<_> = logged.iter().filter(|letter| letter.in_source == number).collect();
        let rival =
            listed.iter().find(|letter| letter.in_dead_letter_queue == number && letter.in_source != number);
        match (&meant[..], rival) {
            ([], None) => sequences.push(number),
            ([letter], None) => sequences.push(letter.in_dead_letter_queue),
            _ => {
                let dead_letter_queue = dead_letter_queue(client, queue).await?;
                let readings: Vec<_> = meant
                    .into_iter()
                    .chain(rival)
                    .map(|it| {
                        format!(
                            "message {} of {queue} is number {} there",
                            it.in_source, it.in_dead_letter_queue
                        )
                    })
                    .collect();
                bail!(
                    "nothing was done, because {number} can be a number in {queue} or in {dead_letter_queue}: {}; \
                     name {dead_letter_queue} as the queue, with its own number",
                    readings.join(", and ")
                );
            }
        }
    }
    Ok(MessageSelector { sequences, ..selector })
}

async fn find(client: &Client, queue: &str, selector: MessageSelector) -> Result<Vec<DeadLetter>> {
    let fetch_page = async |page| {
        let page = client.peek_matching(queue, selector.clone(), page).await?;
        let letters = page.items.into_iter().filter_map(|peeked| {
            Some(DeadLetter {
                in_source: peeked.dead_letter?.source_sequence,
                in_dead_letter_queue: peeked.sequence,
            })
        });
        Ok(bbq_client::Page { items: letters.collect(), next_page_token: page.next_page_token })
    };
    Ok(collect_pages(u32::MAX, String::new(), fetch_page).await?.items)
}

async fn dead_letter_queue(client: &Client, queue: &str) -> Result<String> {
    let named = client.get_queue(queue).await?.settings.unwrap_or_default().dead_letter_queue;
    let default = || queue.parse::<bbq_types::QueueName>().ok()?.default_dead_letter_queue();
    Ok(if named.is_empty() { default().map_or_default(|name| name.to_string()) } else { named })
}
