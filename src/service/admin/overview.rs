//! `ListConsumers` and `GetStatsHistory`: what is going on in one queue, or in all that the caller may see.

use bbq_broker::{ConsumerPosition, ConsumerView, HISTORY_INTERVAL, HistoryPoint, PageRequest};
use bbq_types::{LeaseOwnerId, QueueRecord};
use tonic::Status;

use crate::service::caller::{Caller, Permission, VIEW_PERMISSIONS};
use crate::service::status::InvalidField;
use crate::service::validate::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
use crate::service::{Services, proto, validate, wire};

/// The number of consumers fetched per broker request.
const LIST_BATCH_SIZE: usize = 1000;
/// The most queues of one grant that a history adds up.
const SUMMED_QUEUES_MAX: usize = 1000;

impl Services {
    pub(super) async fn list_visible_consumers(
        mut self,
        caller: &Caller,
        request: proto::ListConsumersRequest,
    ) -> Result<proto::ListConsumersResponse, Status> {
        let page_size = validate::bounded("page_size", request.page_size, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)?;
        let queue = self.authorize_optional(caller, &[Permission::Read], &request.queue)?;
        let mut after = match request.page_token.as_str() {
            "" => None,
            token => Some(parse_page_token(token).ok_or_else(|| {
                InvalidField::new("page_token", "is not from this call; leave it empty to start over")
            })?),
        };
        let mut response = proto::ListConsumersResponse::default();
        // The token names the last consumer of the page, so it reveals no queue that the caller may not see.
        let mut token = String::new();
        loop {
            let views = self.broker.consumers(queue.clone(), after, LIST_BATCH_SIZE).await?;
            after = views.get(LIST_BATCH_SIZE - 1).map(|last| last.position.clone());
            for view in views.into_iter().filter(|view| caller.can_read_queue(&view.position.0, view.origin))
            {
                if response.consumers.len() as u64 == u64::from(page_size) {
                    return Ok(proto::ListConsumersResponse { next_page_token: token, ..response });
                }
                token = format!("{}:{}", view.position.0, view.position.1.0);
                response.consumers.push(self.consumer_to_proto(view));
            }
            if after.is_none() {
                return Ok(response);
            }
        }
    }

    fn consumer_to_proto(&self, view: ConsumerView) -> proto::Consumer {
        proto::Consumer {
            queue: view.position.0.to_string(),
            consumer_name: view.identity.name.clone(),
            peer: view.identity.peer.clone(),
            transport: view.identity.transport.clone(),
            connected_at: Some(wire::timestamp(self.broker.clock().wall(view.connected_at))),
            via_receive: view.is_receive,
            max_in_flight: view.max_in_flight,
            leased: view.held.messages,
            leased_bytes: view.held.bytes,
            throttled: view.is_throttled,
            sequences: view.sequences.into_iter().map(|sequence| sequence.0).collect(),
        }
    }

    pub(super) async fn stats_history(
        mut self,
        caller: &Caller,
        queue: &str,
    ) -> Result<proto::GetStatsHistoryResponse, Status> {
        let mut ids = Some(Vec::new());
        let mut incomplete = false;
        if let Some(queue) = self.authorize_optional(caller, &VIEW_PERMISSIONS, queue)? {
            ids = Some(vec![self.broker.show(queue).await?.record.id]);
        } else if caller.queue_patterns().iter().any(|pattern| matches!(pattern.as_str(), "" | "*")) {
            ids = None;
        } else if let Some(ids) = &mut ids {
            for range in caller.visible_ranges("") {
                let page_request = PageRequest { from: String::new(), count: SUMMED_QUEUES_MAX };
                let page = self.broker.list(page_request, range.prefix().to_owned()).await?;
                for view in &page.items {
                    let QueueRecord { id, name, origin, .. } = &view.record;
                    let is_visible = range.contains(name.as_str()) && caller.can_see_queue(name, *origin);
                    if is_visible && !view.is_dead_letter_queue {
                        ids.push(*id);
                    }
                }
                incomplete |= page.next.is_some_and(|next| range.contains(next.as_str()));
            }
            ids.sort_unstable();
        }
        let history = self.broker.history(ids).await?;
        let clock = self.broker.clock();
        let to_proto = |HistoryPoint { start, published, acked, failed, depth }| proto::StatsInterval {
            started_at: Some(wire::timestamp(clock.wall(start))),
            published,
            acked,
            failed,
            depth,
        };
        Ok(proto::GetStatsHistoryResponse {
            intervals: history.points.into_iter().map(to_proto).collect(),
            interval: Some(wire::duration(HISTORY_INTERVAL)),
            incomplete: incomplete || history.is_incomplete,
        })
    }
}

fn parse_page_token(token: &str) -> Option<ConsumerPosition> {
    let (queue, id) = token.split_once(':')?;
    Some((queue.parse().ok()?, LeaseOwnerId(id.parse().ok()?)))
}
