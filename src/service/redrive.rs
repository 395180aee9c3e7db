//! Redrive: dead letters go back to where they came from, a bounded step at a time, each step in one entry.
//!
//! It goes through the dead-letter queue once, from its first message to what was its last when the call began, or through those that
//! are named, and takes what is ready. What was published there directly, or came from a queue that is gone, stays.
//!
//! Between any two steps other calls have their turn.

use std::collections::HashMap;
use std::time::Duration;

use bbq_types::{QueueName, Sequence};
use futures_util::stream::try_unfold;
use tonic::{Code, Status};

use super::access::{Caller, Permission};
use super::admin::Answers;
use super::status::{self, Invalid};
use super::{Services, check, proto};
use crate::broker::{
    BrokerError, MessageState, MoveResult, Page, PeekedMessage, Relocation, Window, dead_letter_source,
};

/// The most messages and bytes of a step.
const STEP: usize = 256;
const STEP_BYTES: usize = 1 << 20;
/// How long to wait for a store that is behind.
const PAUSE: Duration = Duration::from_millis(100);

/// A redrive under way.
struct RedriveRun {
    services: Services,
    caller: Caller,
    queue: QueueName,
    /// Only what came from here.
    source: Option<QueueName>,
    /// All of it goes here.
    target: Option<QueueName>,
    /// Queues that messages came from, and whether they are there.
    known: HashMap<QueueName, bool>,
    from: Sequence,
    until: Sequence,
    moved: u64,
    left: u64,
    /// Only these, the last one first.
    chosen: Option<Vec<u64>>,
    /// Why it ends once its progress was told.
    failed: Option<Status>,
}

impl Services {
    pub(super) async fn redrive(
        &self,
        caller: Caller,
        request: proto::RedriveMessagesRequest,
    ) -> Result<Answers<proto::RedriveMessagesResponse>, Status> {
        let queue = check::queue_name("queue", &request.queue)?;
        caller.may(&[Permission::Manage], &queue)?;
        let named = |field, name: &str| match name {
            "" => Ok(None),
            name => check::queue_name(field, name).map(Some),
        };
        let source = named("source_queue", &request.source_queue)?;
        let target = named("target_queue", &request.target_queue)?;
        if let Some(target) = &target {
            if *target == queue || target.namespace() != queue.namespace() {
                let problem = format!("{target} must be another queue in the namespace of {queue}");
                return Err(Invalid::new("target_queue", problem).into());
            }
            caller.may(&[Permission::Publish, Permission::Manage], target)?;
            self.broker.show(target.clone()).await?;
        }
        let chosen = match request.sequences {
            none if none.is_empty() => None,
            mut chosen => {
                check::count("sequences", chosen.len(), self.limits.batch_items)?;
                chosen.sort_unstable_by(|a, b| b.cmp(a));
                chosen.dedup();
                Some(chosen)
            }
        };
        let view = self.broker.show(queue.clone()).await?;
        let left = if request.max_messages == 0 { u64::MAX } else { request.max_messages };
        let run = RedriveRun {
            services: self.clone(),
            caller,
            queue,
            source,
            target,
            known: HashMap::new(),
            from: Sequence(0),
            until: view.record.next_sequence,
            moved: 0,
            left,
            chosen,
            failed: None,
        };
        Ok(Box::pin(try_unfold(Some(run), |run| async {
            match run {
                Some(run) => run.step().await.map(Some),
                None => Ok(None),
            }
        })))
    }
}

impl RedriveRun {
    /// Looks at one page, and moves what it holds. Nothing comes after the last.
    async fn step(mut self) -> Result<(proto::RedriveMessagesResponse, Option<Self>), Status> {
        if let Some(failed) = self.failed.take() {
            return Err(failed);
        }
        let next = self.go_on().await?;
        let view = self.services.broker.show(self.queue.clone()).await?;
        let next = next.filter(|&next| self.failed.is_some() || next < self.until && self.left > 0);
        let remaining = if next.is_some() { view.depth.ready.min(self.left) } else { 0 };
        let progress = proto::RedriveMessagesResponse { moved: self.moved, remaining };
        Ok((progress, next.map(|from| Self { from, ..self })))
    }

    /// Moves what goes of the next page, and says where to go on.
    async fn go_on(&mut self) -> Result<Option<Sequence>, Status> {
        let page = self.page().await?;
        let mut relocations = Vec::new();
        for peeked in page.items {
            if relocations.len() as u64 == self.left || peeked.message.sequence >= self.until {
                break;
            }
            relocations.extend(self.relocation(peeked).await?);
        }
        if relocations.is_empty() {
            return Ok(page.next);
        }
        let MoveResult { messages: moved, full } = self.relocate(relocations).await?;
        self.moved += moved;
        self.left = self.left.saturating_sub(moved);
        if let Some(full) = full {
            self.failed = Some(full.into());
            return Ok(Some(self.from));
        }
        Ok(page.next)
    }

    /// The ready messages of the next page.
    async fn page(&mut self) -> Result<Page<PeekedMessage, Sequence>, Status> {
        let Some(chosen) = &mut self.chosen else {
            let window = Window { from: self.from, count: STEP };
            let state = Some(MessageState::Ready);
            return Ok(self.services.broker.peek(self.queue.clone(), window, state, STEP_BYTES).await?);
        };
        let part: Vec<_> = chosen.iter().rev().take(STEP).map(|&sequence| Sequence(sequence)).collect();
        let mut page = self.services.broker.find(self.queue.clone(), part.clone(), STEP_BYTES).await?;
        page.items.retain(|peeked| peeked.state == MessageState::Ready);
        let done = part.iter().filter(|&&sequence| page.next.is_none_or(|next| sequence < next)).count();
        chosen.truncate(chosen.len() - done);
        page.next = chosen.last().map(|&next| Sequence(next));
        Ok(page)
    }

    /// Waits while the store is behind, as a publisher would.
    async fn relocate(&self, relocations: Vec<Relocation>) -> Result<MoveResult, Status> {
        loop {
            match self.services.broker.relocate(self.queue.clone(), relocations.clone()).await {
                Err(BrokerError::Behind) => tokio::time::sleep(PAUSE).await,
                done => return done.map_err(Status::from),
            }
        }
    }

    /// Where a message goes, if it does not stay.
    async fn relocation(
        &mut self,
        PeekedMessage { message, sub_queue, .. }: PeekedMessage,
    ) -> Result<Option<Relocation>, Status> {
        let dead_letter_source = dead_letter_source(&message.content);
        if self.source.is_some() && self.source != dead_letter_source {
            return Ok(None);
        }
        let target = self.target.clone().or(dead_letter_source);
        let Some(target) = target.filter(|target| *target != self.queue) else { return Ok(None) };
        if self.target.is_none() && !self.is_there(&target).await? {
            return Ok(None);
        }
        let (sequence, size) = (message.sequence, message.content.size());
        Ok(Some(Relocation { sequence, size, sub_queue, to: (target, message.content) }))
    }

    async fn is_there(&mut self, name: &QueueName) -> Result<bool, Status> {
        if let Some(&there) = self.known.get(name) {
            return Ok(there);
        }
        let allowed = self.caller.may(&[Permission::Publish, Permission::Manage], name);
        allowed.map_err(
            |denied| if self.caller.sees(name) { denied } else { no_source(&denied, &self.queue) },
        )?;
        let there = match self.services.broker.show(name.clone()).await.map_err(Status::from) {
            Ok(_) => true,
            Err(error) if error.code() == Code::NotFound => false,
            Err(error) => return Err(error),
        };
        self.known.insert(name.clone(), there);
        Ok(there)
    }
}

/// Where messages came from, of a caller that may not know it.
fn no_source(denied: &Status, queue: &QueueName) -> Status {
    let message = format!(
        "messages of {queue} came from a queue that you may not see; name a target_queue (`--target`) or a source_queue \
         (`--source`) of yours, or ask for a token that may publish there"
    );
    status::unnamed(denied, message)
}
