//! An endpoint that speaks the API of Amazon SQS, in its JSON and Query protocols.
//!
//! It verifies a request's signature, and translates the action into calls of the gRPC API. Those pass through
//! the regular router and middleware, so they meet the same grants, limits, metrics and audit log as any other
//! call. `docs/guides/sqs.md` has the mapping and the differences.
//!
//! Invariants:
//! - No action is parsed before its signature has been verified.
//! - All durable state is in queues, their labels and their messages, so any node can serve any request.
//! - Dropping a request drops the gRPC call behind it.

mod attributes;
mod batch;
mod body;
mod call;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod input;
mod message;
mod move_tasks;
mod output;
mod policy;
mod queue_config;
mod queue_lookup;
mod queues;
mod receive;
mod rpc;
mod send;
mod signature;

use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bbq_api::local::LocalClient;
use bbq_auth::Authenticator;
use bbq_auth::tokens::SigningKey;
use bbq_telemetry::operations::Readiness;
use bbq_transport::{ConnectionSlot, Drain, PeerInfo};
use bbq_types::SignedBy;
pub use body::Buffers;
pub use call::Options;
use call::{Call, Endpoint};
use error::{Error, ErrorKind};
use futures_util::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Extensions, Method, Request, Response};
use http_body_util::Full;
use input::{Input, Protocol};
use queue_config::{ACCOUNT, ConfigCache};
use serde_json::{Value, json};
use signature::{Signature, SignedFor};
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tower_service::Service;

/// How long a request waits for a key that this node does not know yet. A follower learns of a new token
/// shortly after its creator does, and clients do not retry a failed authentication.
const NEW_KEY_WAIT: Duration = Duration::from_millis(500);
const NEW_KEY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The HTTP service of the SQS listener. Cheap to clone.
#[derive(Clone)]
pub struct Sqs(Arc<Endpoint>);

impl Sqs {
    #[must_use]
    pub fn new(
        client: LocalClient,
        authenticator: Arc<Authenticator>,
        buffers: Buffers,
        drain: Drain,
        readiness: Readiness,
        options: Options,
    ) -> Self {
        Self(Arc::new(Endpoint {
            client,
            authenticator,
            buffers,
            drain,
            readiness,
            options,
            configs: ConfigCache::default(),
        }))
    }
}

impl Service<Request<Body>> for Sqs {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let endpoint = Arc::clone(&self.0);
        Box::pin(async move {
            let protocol = Protocol::of(request.headers());
            let response = endpoint.handle(protocol, request).await;
            Ok(response.unwrap_or_else(|error| output::error_response(protocol, &error)))
        })
    }
}

impl Endpoint {
    async fn handle(
        self: Arc<Self>,
        protocol: Protocol,
        request: Request<Body>,
    ) -> Result<Response<Body>, Error> {
        // For load balancers. A signed request is for a queue of that name.
        let is_signed = request.headers().contains_key(AUTHORIZATION) || request.uri().query().is_some();
        if request.uri().path() == "/readyz" && !is_signed {
            return Ok(self.readiness.response().map(|text| Body::new(Full::from(text))));
        }
        // Boxed, so that a long poll does not keep the memory of this stage.
        let (call, input) = Box::pin(self.admit(protocol, request)).await?;
        let Some((action, input)) = input else { return Ok(output::unknown_operation()) };
        let result = call.perform(&action, input)?.await?;
        Ok(output::response(protocol, &action, result, call.replace_response_permit(None)))
    }

    /// Authenticates and reads a request. A GET may have no action.
    async fn admit(
        self: Arc<Self>,
        protocol: Protocol,
        request: Request<Body>,
    ) -> Result<(Call, Option<(String, Input)>), Error> {
        let (mut head, body) = request.into_parts();
        let (signature, key) = match self.find_key(&head).await {
            Ok(found) => found,
            Err(error) => return Err(self.refuse(&head, error).await),
        };
        let (bytes, reservation) = self.buffers.read(&key.identity, &head, body).await?;
        if let Err(error) = signature.verify(key.secret.expose(), &head, &bytes) {
            drop((bytes, reservation));
            return Err(self.refuse(&head, error).await);
        }
        if let Some(slot) = head.extensions.get::<Arc<ConnectionSlot>>() {
            slot.authenticate(&key.identity.owner);
        }
        if !reservation.is_empty() {
            head.extensions.insert(reservation);
        }
        let input = match Input::read(protocol, &head, bytes) {
            Err(error) if error.kind == ErrorKind::MissingAction && head.method == Method::GET => None,
            input => Some(input?),
        };
        head.extensions.insert(SignedBy(key.identity.token_id.as_str().into()));
        let call = Call {
            endpoint: self,
            identity: key.identity,
            prefix: if key.namespace.is_empty() { key.namespace } else { key.namespace + "/" },
            region: signature.region,
            signed_for: signature.signed_for,
            headers: head.headers,
            extensions: head.extensions,
            response_permit: Mutex::default(),
        };
        Ok((call, input))
    }

    async fn find_key(&self, head: &Parts) -> Result<(Signature, SigningKey), Error> {
        let Authenticator { table, clock, .. } = &*self.authenticator;
        let signature = Signature::parse(head, clock())?;
        let id = &signature.access_key_id;
        let started = Instant::now();
        while table.lacks_token_of(id) && started.elapsed() < NEW_KEY_WAIT {
            sleep(NEW_KEY_POLL_INTERVAL).await;
        }
        let key = table.signing_key(id, clock()).ok_or_else(Error::unknown_key)?;
        Ok((signature, key))
    }

    /// Reports a failed authentication, and returns the error for the client.
    ///
    /// A call without credentials gets the failure into the metrics and the audit log. It also finds out
    /// whether this node is cut off or under repair, in which case it may lack a valid key.
    async fn refuse(&self, head: &Parts, error: Error) -> Error {
        let mut extensions = Extensions::new();
        head.extensions.get::<PeerInfo>().cloned().map(|peer| extensions.insert(peer));
        match rpc::call_without_credentials(&self.client, extensions).await {
            Some(unavailable) if error.kind == ErrorKind::InvalidClientTokenId => unavailable,
            Some(_) | None => error,
        }
    }
}

/// Answers the one action of Amazon's STS that Terraform and its modules need: they ask for the account, and build
/// ARNs from it.
fn perform_for_sts(action: &str) -> Result<Value, Error> {
    if action != "GetCallerIdentity" {
        return Err(Error::invalid_action(action));
    }
    Ok(json!({ "Account": ACCOUNT, "Arn": format!("arn:aws:iam::{ACCOUNT}:root"), "UserId": ACCOUNT }))
}

impl Call {
    /// Parses the input of `action`, and returns the future of its result.
    fn perform(&self, action: &str, input: Input) -> Result<BoxFuture<'_, Result<Value, Error>>, Error> {
        if self.signed_for == SignedFor::Sts {
            return Ok(Box::pin(std::future::ready(perform_for_sts(action))));
        }
        Ok(match action {
            "SendMessage" => Box::pin(self.send_message(input.parse()?)),
            "SendMessageBatch" => Box::pin(self.send_message_batch(input.parse()?)),
            "ReceiveMessage" => Box::pin(self.receive_message(input.parse()?)),
            "DeleteMessage" => Box::pin(self.delete_message(input.parse()?)),
            "DeleteMessageBatch" => Box::pin(self.delete_message_batch(input.parse()?)),
            "ChangeMessageVisibility" => Box::pin(self.change_message_visibility(input.parse()?)),
            "ChangeMessageVisibilityBatch" => Box::pin(self.change_message_visibility_batch(input.parse()?)),
            "CreateQueue" => Box::pin(self.create_queue(input.parse()?)),
            "DeleteQueue" => Box::pin(self.delete_queue(input.parse()?)),
            "PurgeQueue" => Box::pin(self.purge_queue(input.parse()?)),
            "GetQueueUrl" => Box::pin(self.get_queue_url(input.parse()?)),
            "GetQueueAttributes" => Box::pin(self.get_queue_attributes(input.parse()?)),
            "SetQueueAttributes" => Box::pin(self.set_queue_attributes(input.parse()?)),
            "ListQueues" => Box::pin(self.list_queues(input.parse()?)),
            "ListDeadLetterSourceQueues" => Box::pin(self.list_dead_letter_source_queues(input.parse()?)),
            "TagQueue" => Box::pin(self.tag_queue(input.parse()?)),
            "UntagQueue" => Box::pin(self.untag_queue(input.parse()?)),
            "ListQueueTags" => Box::pin(self.list_queue_tags(input.parse()?)),
            "AddPermission" => Box::pin(self.add_permission(input.parse()?)),
            "RemovePermission" => Box::pin(self.remove_permission(input.parse()?)),
            "StartMessageMoveTask" => Box::pin(self.start_message_move_task(input.parse()?)),
            "CancelMessageMoveTask" => Box::pin(self.cancel_message_move_task(input.parse()?)),
            "ListMessageMoveTasks" => Box::pin(self.list_message_move_tasks(input.parse()?)),
            _ => return Err(Error::invalid_action(action)),
        })
    }
}
