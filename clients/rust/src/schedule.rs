//! Schedules: the server publishes a message at the times of a cron expression, or at an interval.
//!
//! Every call on a schedule needs the MANAGE permission on its queue. All but `run_schedule` are retried
//! after a lost connection.

use crate::admin::{collect_pages, require_field};
use crate::message::{is_random_job_id, truncate};
use crate::proto::{self, Schedule, ScheduleSpec};
use crate::rpc::call;
use crate::{Client, Error, Message, Page, PageRequest, Published};

/// The server's limit on a message's id.
const ID_BYTES_MAX: usize = 256;

impl ScheduleSpec {
    /// Publishes an empty message to `queue` at the times of `cron`, in UTC. The fields of `cron` are minute,
    /// hour, day of month, month and day of week; a sixth in front gives the second.
    ///
    /// `cron` may also be an interval, such as `@every 90m`, with the units `d`, `h`, `m` and `s`. Its times are
    /// the multiples of the interval since the Unix epoch.
    #[must_use]
    pub fn new(cron: impl Into<String>, queue: impl Into<String>) -> Self {
        Self { cron: cron.into(), queue: queue.into(), ..Self::default() }
    }

    /// Sets the IANA time zone, such as `Europe/Berlin`.
    #[must_use]
    pub fn with_time_zone(self, time_zone: impl Into<String>) -> Self {
        Self { time_zone: time_zone.into(), ..self }
    }

    /// Sets the message: at most 16 KiB, and without a deduplication id or `deliver_at`. If it has an id, runs
    /// never overlap: a time is skipped while the last run is unfinished or, with [`Message::replace`], one run
    /// waits for it.
    #[must_use]
    pub fn with_message(self, message: impl Into<Message>) -> Self {
        Self { message: Some(message.into().into()), ..self }
    }
}

impl Client {
    /// Creates a schedule or replaces its whole configuration, and returns it with its next three times. Call it
    /// at each start of your program. A setting that `spec` omits goes back to its default, but a paused schedule
    /// stays paused: `spec.paused` can pause it, and never resumes it.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// let spec = bbq_client::ScheduleSpec::new("0 3 * * *", "reports").with_time_zone("Europe/Berlin");
    /// client.ensure_schedule("nightly", spec.with_message(bbq_client::Message::new("sales").id("nightly"))).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] for a bad cron expression or time zone, [`Error::NotFound`] without the
    /// queue, [`Error::ResourceExhausted`] if there are too many schedules, and those of any call.
    pub async fn ensure_schedule(&self, name: &str, spec: ScheduleSpec) -> Result<Schedule, Error> {
        self.ensure_schedule_fields(name, spec, Vec::new()).await
    }

    /// Like [`Client::ensure_schedule`], but changes only the fields in `mask`, unless that is empty.
    pub(crate) async fn ensure_schedule_fields(
        &self,
        name: &str,
        spec: ScheduleSpec,
        mask: Vec<String>,
    ) -> Result<Schedule, Error> {
        let request =
            proto::UpdateScheduleRequest { allow_missing: true, ..update_request(name, spec, mask) };
        self.send_update_schedule(request).await
    }

    /// Stops a schedule from publishing until [`Client::resume_schedule`].
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule, and those of any call.
    pub async fn pause_schedule(&self, name: &str) -> Result<Schedule, Error> {
        let spec = ScheduleSpec { paused: true, ..ScheduleSpec::default() };
        self.update_schedule(name, spec, vec!["paused".to_owned()]).await
    }

    /// Lets a paused schedule continue with its next time from now.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule, and those of any call.
    pub async fn resume_schedule(&self, name: &str) -> Result<Schedule, Error> {
        let spec = ScheduleSpec { paused: false, ..ScheduleSpec::default() };
        self.update_schedule(name, spec, vec!["paused".to_owned()]).await
    }

    /// Creates a schedule, and never changes an existing one. This is for tools; a program that declares its
    /// schedules calls [`Client::ensure_schedule`].
    ///
    /// # Errors
    /// [`Error::AlreadyExists`] if the schedule exists with another `spec`, and those of
    /// [`Client::ensure_schedule`].
    pub async fn create_schedule(&self, name: &str, spec: ScheduleSpec) -> Result<Schedule, Error> {
        self.send_create_schedule(create_request(name, spec)).await
    }

    /// A dry run of [`Client::create_schedule`]: returns the same result, but changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::create_schedule`].
    pub async fn check_create_schedule(&self, name: &str, spec: ScheduleSpec) -> Result<Schedule, Error> {
        let request = proto::CreateScheduleRequest { validate_only: true, ..create_request(name, spec) };
        self.send_create_schedule(request).await
    }

    async fn send_create_schedule(&self, request: proto::CreateScheduleRequest) -> Result<Schedule, Error> {
        require_field(call!(self.rpc, admin_service, create_schedule, request).await?.schedule)
    }

    /// A schedule with its next three times, its counts, and the `problem` that keeps it from publishing.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule, and those of any call.
    pub async fn get_schedule(&self, name: &str) -> Result<Schedule, Error> {
        let request = proto::GetScheduleRequest { name: name.to_owned() };
        require_field(call!(self.rpc, admin_service, get_schedule, request).await?.schedule)
    }

    /// One page of the schedules of `queue`, sorted by name. An empty `queue` means all that the caller may
    /// manage.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn list_schedules(&self, queue: &str, page: PageRequest) -> Result<Page<Schedule>, Error> {
        let request = proto::ListSchedulesRequest {
            page_size: page.size,
            page_token: page.token,
            queue: queue.to_owned(),
        };
        let response = call!(self.rpc, admin_service, list_schedules, request).await?;
        Ok(Page { items: response.schedules, next_page_token: response.next_page_token })
    }

    /// Like [`Client::list_schedules`], but fetches every page.
    ///
    /// # Errors
    /// Those of any call.
    pub async fn all_schedules(&self, queue: &str) -> Result<Vec<Schedule>, Error> {
        collect_pages(|page| self.list_schedules(queue, page)).await
    }

    /// Changes the fields named in `mask`, such as `cron` or `paused`, to their values in `spec`. The
    /// `message` is replaced as a whole.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule or queue, [`Error::InvalidArgument`] for a bad value or an
    /// empty `mask`, and those of any call.
    pub async fn update_schedule(
        &self,
        name: &str,
        spec: ScheduleSpec,
        mask: Vec<String>,
    ) -> Result<Schedule, Error> {
        self.send_update_schedule(update_request(name, spec, mask)).await
    }

    /// A dry run of [`Client::update_schedule`]: returns the same result, but changes nothing.
    ///
    /// # Errors
    /// Those of [`Client::update_schedule`].
    pub async fn check_update_schedule(
        &self,
        name: &str,
        spec: ScheduleSpec,
        mask: Vec<String>,
    ) -> Result<Schedule, Error> {
        let request =
            proto::UpdateScheduleRequest { validate_only: true, ..update_request(name, spec, mask) };
        self.send_update_schedule(request).await
    }

    async fn send_update_schedule(&self, request: proto::UpdateScheduleRequest) -> Result<Schedule, Error> {
        require_field(call!(self.rpc, admin_service, update_schedule, request).await?.schedule)
    }

    /// Publishes a schedule's message now, even if the schedule is paused. Its times and counts do not change.
    /// The result is a duplicate if the message has an id and the last run is unfinished.
    ///
    /// Not safe to repeat: each call publishes a message.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule, and those of [`Client::publish`].
    pub async fn run_schedule(&self, name: &str) -> Result<Published, Error> {
        let request = proto::RunScheduleRequest { name: name.to_owned() };
        let response = call!(self.rpc, admin_service, run_schedule, request).await?;
        Ok(Published { sequence: response.sequence, duplicate: response.duplicate })
    }

    /// Deletes a schedule. The messages that it has published stay.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a schedule, and those of any call.
    pub async fn delete_schedule(&self, name: &str) -> Result<(), Error> {
        let request = proto::DeleteScheduleRequest { name: name.to_owned() };
        call!(self.rpc, admin_service, delete_schedule, request).await.map(drop)
    }
}

/// Replaces a job's random id, which would change at each start of the program, and let two runs overlap.
fn with_fixed_id(name: &str, mut spec: ScheduleSpec) -> ScheduleSpec {
    if let Some(message) = &mut spec.message
        && is_random_job_id(&message.id)
    {
        message.id = truncate(&format!("schedule:{name}"), ID_BYTES_MAX).to_owned();
    }
    spec
}

fn create_request(name: &str, spec: ScheduleSpec) -> proto::CreateScheduleRequest {
    proto::CreateScheduleRequest {
        name: name.to_owned(),
        spec: Some(with_fixed_id(name, spec)),
        validate_only: false,
    }
}

fn update_request(name: &str, spec: ScheduleSpec, mask: Vec<String>) -> proto::UpdateScheduleRequest {
    proto::UpdateScheduleRequest {
        name: name.to_owned(),
        spec: Some(with_fixed_id(name, spec)),
        update_mask: Some(prost_types::FieldMask { paths: mask }),
        validate_only: false,
        allow_missing: false,
    }
}
