//! Creating, changing and ensuring a queue.
//!
//! Invariant: ensuring a queue changes nothing unless the caller has the MANAGE permission.

use std::str::FromStr;

use bbq_broker::{BrokerError, NewQueue, Patch};
use bbq_types::{LabelChange, Labels, QueueName, QueueSettings, SettingsField};
use tonic::{Code, Status};

use super::{queue_settings, run_mode};
use crate::service::caller::{Caller, Permission, VIEW_PERMISSIONS};
use crate::service::status::InvalidField;
use crate::service::{Services, audit, proto, validate};

/// How often ensuring a queue starts over because another call has created or deleted the queue meanwhile.
const ENSURE_RETRIES_MAX: usize = 4;

impl Services {
    pub(super) async fn add_queue(
        &mut self,
        caller: &Caller,
        request: proto::CreateQueueRequest,
    ) -> Result<proto::Queue, Status> {
        let proto::CreateQueueRequest { name, settings, validate_only, labels } = request;
        let name = validate::queue_name("name", &name)?;
        name.check_new().map_err(|error| InvalidField::new("name", error.to_string()))?;
        self.authorize_new(caller, &[Permission::Manage], &name)?;
        let settings = queue_settings::parse_new(&name, settings)?;
        let chosen = audit::changed_fields(&QueueSettings::default(), &settings);
        let labels = Labels::new(labels.into_iter().collect()).map_err(BrokerError::Labels)?;
        let keys = audit::label_keys("labels", labels.iter().map(|(key, _)| key));
        let mode = run_mode(caller, validate_only, audit::join(&[audit::settings(&settings, &chosen), keys]));
        self.authorize_dead_letter_queue(caller, &settings)?;
        let grant_prefix = caller.grant_prefix_without_namespace(&name);
        let result = self.broker.try_create(name, NewQueue { settings, labels, grant_prefix }, mode).await;
        let view = result.map_err(|error| caller.redact(error))?;
        Ok(queue_settings::queue_to_proto(&view, self.broker.clock()))
    }

    pub(super) async fn change_queue(
        &mut self,
        caller: &Caller,
        request: proto::UpdateQueueRequest,
    ) -> Result<proto::UpdateQueueResponse, Status> {
        let name = validate::queue_name("name", &request.name)?;
        self.authorize(caller, &[Permission::Manage], &name)?;
        let patch = build_patch(&name, &request)?;
        if patch.fields.is_empty() && patch.labels.set.is_empty() && patch.labels.remove.is_empty() {
            let problem = "specify the settings to change, such as \"paused\"";
            return Err(InvalidField::new("update_mask", problem).into());
        }
        let requested = [
            audit::settings(&patch.settings, &patch.fields),
            audit::label_keys("labels", patch.labels.set.keys()),
            audit::label_keys("without labels", &patch.labels.remove),
        ];
        let mode = run_mode(caller, request.validate_only, audit::join(&requested));
        let changes_settings = !patch.fields.is_empty();
        self.authorize_dead_letter_queue(caller, &patch.settings)?;
        if !request.validate_only {
            self.ensure_dead_letter_queue(caller, Permission::Manage, &name).await?;
        }
        let result = self.broker.try_update(name, patch, mode).await;
        let updated = result.map_err(|error| caller.redact(error))?;
        if changes_settings {
            caller.audit.set_result(&audit::changes(&updated.previous, &updated.view.record.settings));
        }
        let counts_effects = request.validate_only && !request.allow_missing;
        Ok(proto::UpdateQueueResponse {
            queue: Some(queue_settings::queue_to_proto(&updated.view, self.broker.clock())),
            side_effects: if counts_effects {
                Some(self.side_effects(caller, &updated).await?)
            } else {
                None
            },
        })
    }

    /// UpdateQueue with `allow_missing`.
    pub(super) async fn ensure_queue(
        &self,
        caller: &Caller,
        request: proto::UpdateQueueRequest,
    ) -> Result<proto::Queue, Status> {
        for _ in 0..ENSURE_RETRIES_MAX {
            match self.clone().try_ensure_queue(caller, request.clone()).await {
                Err(status) if matches!(status.code(), Code::AlreadyExists | Code::NotFound) => {}
                result => return result,
            }
        }
        self.clone().try_ensure_queue(caller, request).await
    }

    async fn try_ensure_queue(
        mut self,
        caller: &Caller,
        request: proto::UpdateQueueRequest,
    ) -> Result<proto::Queue, Status> {
        let name = validate::queue_name("name", &request.name)?;
        self.authorize(caller, &VIEW_PERMISSIONS, &name)?;
        let patch = build_patch(&name, &request)?;
        if !request.validate_only {
            // A queue that is created by hand under the name `QUEUE.dead` would receive no dead letters.
            for permission in [Permission::Consume, Permission::Manage] {
                self.ensure_dead_letter_queue(caller, permission, &name).await?;
            }
        }
        let (result, problem, command) = match self.broker.show(name.clone()).await {
            Ok(view) if patch.is_met_by(&view.record) => {
                caller.audit.set_result("unchanged");
                return Ok(queue_settings::queue_to_proto(&view, self.broker.clock()));
            }
            Ok(_) => {
                let declared = audit::settings(&patch.settings, &patch.fields);
                let problem = format!("has other settings or labels than this call declares ({declared})");
                let result = self.change_queue(caller, request).await;
                (result.map(|response| response.queue.unwrap_or_default()), problem, "update")
            }
            Err(BrokerError::NoQueue(_)) => {
                let proto::UpdateQueueRequest { name, settings, validate_only, labels, .. } = request;
                let creation = proto::CreateQueueRequest { name, settings, validate_only, labels };
                let result = self.add_queue(caller, creation).await;
                if result.is_ok() {
                    caller.audit.set_result("created");
                }
                (result, "does not exist".to_owned(), "create")
            }
            Err(error) => return Err(error.into()),
        };
        result.map_err(|status| {
            if status.code() != Code::PermissionDenied {
                return status;
            }
            let message = format!(
                "queue {name} {problem}, and {}, or first run `bbq queue {command} {name}` with those settings",
                status.message()
            );
            bbq_api::status::redacted(&status, message)
        })
    }

    /// Requires the permission to publish to the dead-letter queue in `settings`, if there is one.
    fn authorize_dead_letter_queue(
        &mut self,
        caller: &Caller,
        settings: &QueueSettings,
    ) -> Result<(), Status> {
        match &settings.dead_letter_queue {
            Some(dead_letter_queue) => {
                self.authorize_new(caller, &[Permission::Publish, Permission::Manage], dead_letter_queue)
            }
            None => Ok(()),
        }
    }
}

/// A path in `update_mask`.
struct MaskPath(SettingsField);

impl FromStr for MaskPath {
    type Err = InvalidField;

    fn from_str(path: &str) -> Result<Self, InvalidField> {
        let field = SettingsField::ALL.iter().copied().find(|field| field.name() == path);
        field.map(MaskPath).ok_or_else(|| {
            let valid_paths =
                SettingsField::ALL.iter().map(|field| field.name()).collect::<Vec<_>>().join(", ");
            InvalidField::unknown(
                "update_mask",
                &format!("the setting {path:?} (the settings are: {valid_paths})"),
            )
        })
    }
}

/// Builds the patch, ignoring settings that are not in the request's mask.
fn build_patch(name: &QueueName, request: &proto::UpdateQueueRequest) -> Result<Patch, InvalidField> {
    let labels = LabelChange {
        set: request.labels.clone().into_iter().collect(),
        remove: request.remove_labels.clone(),
        expected: request.expected_labels.clone().into_iter().collect(),
    };
    let wire_settings = &request.settings.clone().unwrap_or_default();
    let paths = request.update_mask.iter().flat_map(|mask| &mask.paths);
    let fields = paths.map(|path| path.parse().map(|MaskPath(field)| field));
    let fields = fields.collect::<Result<Vec<SettingsField>, InvalidField>>()?;
    let settings =
        queue_settings::parse_fields(name, &queue_settings::copy_masked_fields(wire_settings, &fields))?;
    let unset_fields = [
        wire_settings.max_attempts.is_none().then_some(SettingsField::MaxAttempts),
        wire_settings.retry_backoff.is_none().then_some(SettingsField::RetryBackoff),
    ];
    Ok(Patch { fields, settings, unset_fields: unset_fields.into_iter().flatten().collect(), labels })
}
