//! Decides which message a sequence number on the command line means.
//!
//! A dead letter has two numbers: one in its source queue, which the worker has logged, and a new one in the
//! dead-letter queue, which listings show.
//!
//! Invariant: a number selects the message that had it in the queue that the command names, or the command fails.

use anyhow::{Result, bail, ensure};
use bbq_client::{Client, MessageSelector, Page, proto};

use crate::pages::collect_pages;
use crate::selector::{default_dead_letter_queue, named_dead_letter_queue};

/// The two numbers of a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DeadLetter {
    in_source: u64,
    in_dead_letter_queue: u64,
    /// Whether the letter died in a deleted queue of the same name, whose numbers the present queue uses again.
    is_of_earlier_queue: bool,
}

impl DeadLetter {
    fn new(peeked: proto::PeekedMessage, queue: &proto::Queue) -> Option<Self> {
        let instant = |time: Option<prost_types::Timestamp>| time.map(|it| (it.seconds, it.nanos));
        // A message that was moved into the queue keeps its older time of publishing.
        let failed_at = instant(peeked.last_failure.and_then(|failure| failure.failed_at));
        Some(Self {
            in_source: peeked.dead_letter?.source_sequence,
            in_dead_letter_queue: peeked.sequence,
            is_of_earlier_queue: failed_at.max(instant(peeked.published_at)) < instant(queue.created_at),
        })
    }

    fn describe(&self, queue: &str) -> String {
        let earlier = if self.is_of_earlier_queue { "an earlier queue " } else { "" };
        format!(
            "message {} of {earlier}{queue} is number {} there",
            self.in_source, self.in_dead_letter_queue
        )
    }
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
    let source = client.get_queue(queue).await?;
    let own = MessageSelector { source_queue: queue.to_owned(), ..MessageSelector::default() };
    let numbers = &selector.sequences;
    let logged =
        find(client, &source, MessageSelector { source_sequences: numbers.clone(), ..own.clone() }).await?;
    let listed = find(client, &source, MessageSelector { sequences: numbers.clone(), ..own }).await?;
    let mut sequences = Vec::new();
    for &number in numbers {
        let meant = logged.iter().filter(|letter| letter.in_source == number);
        let rival =
            listed.iter().find(|letter| letter.in_dead_letter_queue == number && letter.in_source != number);
        let readings: Vec<_> = meant.chain(rival).collect();
        match readings[..] {
            [] => sequences.push(number),
            [letter] if letter.in_source == number && !letter.is_of_earlier_queue => {
                sequences.push(letter.in_dead_letter_queue);
            }
            _ => {
                let dead_letter_queue = named_dead_letter_queue(&source)
                    .or_else(|| default_dead_letter_queue(&source))
                    .unwrap_or_default();
                let readings: Vec<_> = readings.iter().map(|letter| letter.describe(queue)).collect();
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

async fn find(client: &Client, queue: &proto::Queue, selector: MessageSelector) -> Result<Vec<DeadLetter>> {
    let fetch_page = async |page| {
        let page = client.peek_matching(&queue.name, selector.clone(), page).await?;
        let letters = page.items.into_iter().filter_map(|peeked| DeadLetter::new(peeked, queue));
        Ok(Page { items: letters.collect(), next_page_token: page.next_page_token })
    };
    Ok(collect_pages(u32::MAX, String::new(), fetch_page).await?.items)
}
