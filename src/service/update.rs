//! Changes of a queue's settings, field by field.

use std::str::FromStr;

use bbq_types::{QueueName, QueueSettings, SettingsField};
use tonic::Status;

use super::access::{Caller, Permission};
use super::status::Invalid;
use super::{Services, check, proto, queue_settings, wire};
use crate::broker::{Patch, RunMode};

/// A setting as a mask names it.
struct Path(SettingsField);

impl FromStr for Path {
    type Err = Invalid;

    fn from_str(path: &str) -> Result<Self, Invalid> {
        let field = SettingsField::ALL.iter().copied().find(|field| field.name() == path);
        field.map(Path).ok_or_else(|| {
            let names = SettingsField::ALL.iter().map(|field| field.name()).collect::<Vec<_>>().join(", ");
            Invalid::new(
                "update_mask",
                format!("{path:?} is no setting that can be changed; these are: {names}"),
            )
        })
    }
}

impl Services {
    pub(super) async fn change_queue(
        &self,
        caller: &Caller,
        request: proto::UpdateQueueRequest,
    ) -> Result<proto::UpdateQueueResponse, Status> {
        let name = check::queue_name("name", &request.name)?;
        caller.may(&[Permission::Manage], &name)?;
        let patch = patch(&name, &request.settings.unwrap_or_default(), request.update_mask)?;
        caller.may_dead_letter_to(&patch.settings)?;
        let changed = self.broker.try_update(name, patch, run(caller, request.validate_only)).await;
        let view = changed.map_err(|error| caller.told(error))?;
        Ok(proto::UpdateQueueResponse { queue: Some(wire::queue(&view, self.broker.clock())) })
    }
}

/// The run mode for `validate_only`. A dry run is noted for the audit log.
pub(super) fn run(caller: &Caller, validate_only: bool) -> RunMode {
    if validate_only {
        caller.about.add("validate_only");
        RunMode::Dry
    } else {
        RunMode::Real
    }
}

impl Caller {
    /// Refuses a caller that may not publish to the dead-letter queue that it names.
    pub(super) fn may_dead_letter_to(&self, settings: &QueueSettings) -> Result<(), Status> {
        match &settings.dead_letter_queue {
            Some(dead) => self.may(&[Permission::Publish, Permission::Manage], dead),
            None => Ok(()),
        }
    }
}

/// Builds the patch. Settings that the mask does not name are ignored.
fn patch(
    name: &QueueName,
    new: &proto::QueueSettings,
    mask: Option<prost_types::FieldMask>,
) -> Result<Patch, Invalid> {
    let paths = mask.unwrap_or_default().paths;
    if paths.is_empty() {
        let problem = "name the settings to change, such as \"paused\"";
        return Err(Invalid::new("update_mask", problem));
    }
    let fields = paths.iter().map(|path| path.parse().map(|Path(field)| field));
    let fields = fields.collect::<Result<Vec<SettingsField>, Invalid>>()?;
    let settings = queue_settings::each(name, &queue_settings::masked(new, &fields))?;
    Ok(Patch { fields, settings })
}
