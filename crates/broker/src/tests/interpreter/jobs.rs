//! The lines that ask about messages by their id.

use bbq_types::AckResult;
use xxhash_rust::xxh3::xxh3_128;

use super::names::Place;
use super::script::{Outcome, Reply, Script};
use super::syntax::list;
use crate::{JobRef, JobState, JobStatus, LogKey, PageRequest};

fn job_ref(queue: &str, id: &str) -> JobRef {
    let hash = xxh3_128(id.as_bytes()).into();
    JobRef {
        queue: queue.parse().unwrap(),
        id: id.to_owned(),
        hash,
        only_if_published_by: None,
        only_if_sequence: None,
    }
}

fn state_name(state: JobState) -> String {
    match state {
        JobState::Scheduled { .. } => "scheduled".to_owned(),
        JobState::Ready => "ready".to_owned(),
        JobState::Running { is_cancelled: false } => "running".to_owned(),
        JobState::Running { is_cancelled: true } => "stopping".to_owned(),
        JobState::Retrying { .. } => "retrying".to_owned(),
        JobState::Finished { kind, .. } => format!("{kind:?}").to_lowercase(),
    }
}

impl Script {
    fn label_of(&self, queue: &str, status: &JobStatus) -> &str {
        let place = Place { queue: self.names.queue(queue), sequence: status.sequence };
        self.names.label(place).expect("a line has shown the message")
    }

    pub(super) async fn job(&mut self, queue: &str, id: &str) -> Outcome {
        let (status, _) = self.handle().job(job_ref(queue, id), None).await?;
        assert_eq!(status.id, id);
        let mut words = vec![self.label_of(queue, &status).to_owned(), state_name(status.state)];
        if let AckResult::Kept(result) = &status.result {
            words.push(String::from_utf8_lossy(result).into_owned());
        }
        Ok(Reply::Required(list(words)))
    }

    pub(super) async fn cancel(&mut self, queue: &str, id: &str) -> Outcome {
        let (cancellation, _) = self.handle().cancel_job(job_ref(queue, id)).await?;
        Ok(Reply::Required(format!("{cancellation:?}").to_lowercase()))
    }

    /// Reads pages of two.
    pub(super) async fn outcomes(&mut self, queue: &str) -> Outcome {
        let mut shown = Vec::new();
        let mut next = Some(LogKey::END);
        while let Some(from) = next {
            let page = self.handle().outcomes(queue.parse().unwrap(), PageRequest { from, count: 2 }).await?;
            shown.extend(
                page.items.iter().map(|it| format!("{}:{}", self.label_of(queue, it), state_name(it.state))),
            );
            next = page.next;
        }
        Ok(Reply::Required(list(shown)))
    }
}
