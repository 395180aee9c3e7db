//! KEDA's external scaler, which reports how many workers a queue needs.
//!
//! The backlog includes leased messages; otherwise KEDA would scale to zero while the last workers are busy.
//! KEDA cannot send an `authorization` header, so the token is in the trigger metadata and is checked here.

use std::collections::HashMap;
use std::time::Duration;

use bbq_broker::{IfMissing, QueueView, Waiting};
use bbq_types::{CircuitState, Ordering, QueueName, Timestamp};
use futures_util::stream::try_unfold;
use tonic::{Request, Response, Status};
use wire::external_scaler_server::{ExternalScaler, ExternalScalerServer};
use wire::{
    GetMetricSpecResponse, GetMetricsRequest, GetMetricsResponse, IsActiveResponse, MetricSpec, MetricValue,
    ScaledObjectRef,
};

use super::caller::VIEW_PERMISSIONS;
use super::response::ResponseStream;
use super::status::{self, InvalidField};
use super::{Services, validate};

mod wire {
    #![allow(clippy::all, clippy::pedantic, reason = "generated code")]
    tonic::include_proto!("externalscaler");
}

/// The default of the trigger's `messagesPerWorker`.
const MESSAGES_PER_WORKER_DEFAULT: u32 = 10;
/// The request field that holds the trigger's metadata.
const METADATA_FIELD: &str = "scalerMetadata";
/// How often `StreamIsActive` polls the queue.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum request size. It is small because this service bypasses the authentication layer.
const REQUEST_BYTES_MAX: usize = 16 << 10;

const BACKLOG_METRIC: &str = "messages";
const AGE_METRIC: &str = "oldest-message-seconds";

struct Trigger {
    /// The services, restricted to what the trigger's token allows.
    services: Services,
    queue: QueueName,
    messages_per_worker: u32,
    /// The target age of the oldest message per worker, in seconds. `None` disables the age metric.
    seconds_per_worker: Option<u32>,
}

impl Services {
    /// Returns the gRPC server for KEDA.
    #[must_use]
    pub fn autoscaler(&self) -> ExternalScalerServer<impl ExternalScaler + use<>> {
        ExternalScalerServer::new(self.clone()).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    async fn authorize_trigger(&self, object: Option<ScaledObjectRef>) -> Result<Trigger, Status> {
        let metadata = object.unwrap_or_default().scaler_metadata;
        // KEDA resolves `tokenFromEnv` and passes the variable's value under the same key.
        // A Secret that was made from a file often ends with a line break.
        let token = ["token", "tokenFromEnv"].iter().find_map(|name| metadata.get(*name));
        let authenticator = self.tokens.authenticator();
        let credentials = authenticator.identify_bearer(token.map_or("", |token| token.trim()));
        let credentials = credentials.map_err(|_| status::no_trigger_token())?;
        let identity = authenticator.verify(credentials, &bbq_types::Owner::Token("KEDA".into())).await;
        let identity = identity.map_err(|_| status::no_trigger_token())?;
        let queue = metadata.get("queue").map_or_default(String::as_str);
        let queue = validate::queue_name(&format!("{METADATA_FIELD}.queue"), queue)?;
        let mut services = self.clone();
        services.authorize_identity(&identity, &VIEW_PERMISSIONS, &queue, IfMissing::Pass)?;
        Ok(Trigger {
            services,
            queue,
            messages_per_worker: parse_positive_integer(&metadata, "messagesPerWorker")?
                .unwrap_or(MESSAGES_PER_WORKER_DEFAULT),
            seconds_per_worker: parse_positive_integer(&metadata, "secondsPerWorker")?,
        })
    }

    /// The number of messages that are leased or deliverable, or that wait behind such messages.
    async fn backlog(&self, queue: &QueueName) -> Result<u64, Status> {
        let view = self.broker.show(queue.clone()).await?;
        let depth = view.depth;
        if view.record.settings.paused {
            return Ok(depth.leased);
        }
        let active = depth.ready - view.holds.paused_messages + depth.leased;
        // Without active messages, the blocked ones wait for a delay or a backoff, and need no worker yet.
        Ok(if active == 0 { 0 } else { active + depth.blocked })
    }

    /// The age of the oldest message that waits for a consumer, in seconds. 0 if there is none, or if the
    /// queue is paused, because more workers would receive nothing. Also 0 while the message may be of a paused kind or
    /// key; the backlog then decides alone.
    async fn oldest_age_seconds(&self, queue: &QueueName) -> Result<u64, Status> {
        let view = self.broker.show(queue.clone()).await?;
        if view.record.settings.paused || view.holds.paused_messages > 0 {
            return Ok(0);
        }
        let oldest = self.broker.oldest(queue.clone(), Waiting::ForConsumer).await?;
        Ok(oldest.map_or(0, |at| self.broker.clock().since(at).0 / 1000))
    }
}

/// The most workers that the queue's settings can keep busy, if each runs only one job at a time.
fn workers_max(view: &QueueView, now: Timestamp) -> u64 {
    let settings = &view.record.settings;
    let leased = view.depth.leased;
    if settings.ordering == Ordering::Fifo || settings.single_active_consumer {
        return 1;
    }
    let circuit = settings.circuit_breaker.map(|breaker| view.record.circuit.state(breaker, now));
    if matches!(circuit, Some(CircuitState::Open | CircuitState::HalfOpen)) {
        // One worker is enough for the probes.
        return leased.max(1);
    }
    let mut workers = u64::MAX;
    // What these settings allow depends on the messages' keys or the jobs' duration, so the number grows only
    // while the workers are busy. Doubling is as fast as Kubernetes scales by default.
    if settings.ordering == Ordering::ByKey
        || settings.max_in_flight_per_key.is_some()
        || settings.rate_limit.is_some()
        || settings.rate_limit_per_key.is_some()
        || view.holds.rates > 0
    {
        let has_idle_worker = view.consumers > leased;
        workers = if has_idle_worker { leased + 1 } else { (2 * leased).max(1) };
    }
    if let Some(limit) = settings.max_in_flight {
        // After the limit was lowered, the jobs above it still need their workers.
        workers = workers.min(leased.max(limit.get().into()));
    }
    workers
}

fn parse_positive_integer(metadata: &HashMap<String, String>, name: &str) -> Result<Option<u32>, Status> {
    let Some(text) = metadata.get(name) else { return Ok(None) };
    match text.parse() {
        Ok(number) if number > 0 => Ok(Some(number)),
        Ok(_) | Err(_) => {
            let problem = format!("must be a positive integer, got {text:?}");
            Err(InvalidField::new(format!("{METADATA_FIELD}.{name}"), problem).into())
        }
    }
}

#[tonic::async_trait]
impl ExternalScaler for Services {
    async fn is_active(
        &self,
        request: Request<ScaledObjectRef>,
    ) -> Result<Response<IsActiveResponse>, Status> {
        let trigger = self.authorize_trigger(Some(request.into_inner())).await?;
        Ok(Response::new(IsActiveResponse { result: trigger.services.backlog(&trigger.queue).await? > 0 }))
    }

    type StreamIsActiveStream = ResponseStream<IsActiveResponse>;

    async fn stream_is_active(
        &self,
        request: Request<ScaledObjectRef>,
    ) -> Result<Response<Self::StreamIsActiveStream>, Status> {
        let object = request.into_inner();
        self.authorize_trigger(Some(object.clone())).await?;
        let responses = try_unfold((self.clone(), object, None), async |(services, object, last_sent)| {
            loop {
                // Authenticate on every poll, because the token may have expired or been revoked.
                let trigger = services.authorize_trigger(Some(object.clone())).await?;
                let result = trigger.services.backlog(&trigger.queue).await? > 0;
                if last_sent != Some(result) {
                    return Ok(Some((IsActiveResponse { result }, (services, object, Some(result)))));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn get_metric_spec(
        &self,
        request: Request<ScaledObjectRef>,
    ) -> Result<Response<GetMetricSpecResponse>, Status> {
        let trigger = self.authorize_trigger(Some(request.into_inner())).await?;
        let spec = |name: &str, target: u32| MetricSpec {
            metric_name: name.to_owned(),
            target_size: target.into(),
            target_size_float: target.into(),
        };
        let messages = spec(BACKLOG_METRIC, trigger.messages_per_worker);
        let age = trigger.seconds_per_worker.map(|seconds| spec(AGE_METRIC, seconds));
        let metric_specs = std::iter::once(messages).chain(age).collect();
        Ok(Response::new(GetMetricSpecResponse { metric_specs }))
    }

    #[expect(clippy::cast_precision_loss, reason = "KEDA wants a float")]
    async fn get_metrics(
        &self,
        request: Request<GetMetricsRequest>,
    ) -> Result<Response<GetMetricsResponse>, Status> {
        let GetMetricsRequest { scaled_object_ref, metric_name } = request.into_inner();
        let trigger = self.authorize_trigger(scaled_object_ref).await?;
        let Trigger { services, queue, .. } = &trigger;
        let (value, per_worker) = if metric_name == AGE_METRIC {
            (services.oldest_age_seconds(queue).await?, trigger.seconds_per_worker.unwrap_or(u32::MAX))
        } else {
            (services.backlog(queue).await?, trigger.messages_per_worker)
        };
        let view = services.broker.show(queue.clone()).await?;
        let workers = workers_max(&view, services.broker.clock().now());
        let value = value.min(workers.saturating_mul(per_worker.into()));
        let value = MetricValue {
            metric_name,
            metric_value: i64::try_from(value).unwrap_or(i64::MAX),
            metric_value_float: value as f64,
        };
        Ok(Response::new(GetMetricsResponse { metric_values: vec![value] }))
    }
}
