/** The TypeScript client of BBQ, a durable message queue. Start with `Client.connect()`. */

/// <reference lib="esnext.disposable" preserve="true" />

export type { QueueSettings } from "./admin.js";
export {
  type Binding,
  Client,
  DEADLINE_MS,
  type ReceiveOptions,
  type Topic,
  type TopicSettings,
} from "./client.js";
export type { Delivery } from "./delivery.js";
export {
  BbqError,
  type ErrorCode,
  MessageNotFoundError,
  type PublishCounts,
  ReceiptError,
  type ReceiptFailure,
  type ReceiptFailureReason,
  TimeoutError,
} from "./error.js";
export { Permanent, RetryAfter, Snooze } from "./failure.js";
export type { Handler, Middleware } from "./handlers.js";
export type {
  Cancellation,
  DropReason,
  EarlierError,
  JobState,
  MessageDetails,
  MessageStatus,
  Pause,
  WaitOptions,
} from "./jobs.js";
export { json } from "./json.js";
export type { Message, Publishable, Published, Target } from "./message.js";
export type { FailureFilter } from "./pages.js";
export { findProfile, loadProfile, type Profile, PROFILE_PATH, PROFILE_VARIABLE } from "./profile.js";
export type { Publisher, PublisherOptions } from "./publisher.js";
export type { ScheduleSettings } from "./schedules.js";
export type { SubscribeOptions } from "./session.js";
export type { Nack, Transaction } from "./stub.js";
export type { Subscription } from "./subscription.js";
export type { AfterJson } from "./tasks/codec.js";
export { currentJob, type JobContext, type TaskOptions } from "./tasks/definition.js";
export {
  type EnqueueOptions,
  type Job,
  JobFailed,
  ResultLost,
  type Task,
  Tasks,
  type TasksOptions,
  type TaskWorkOptions,
} from "./tasks/registry.js";
export { TaskCrashed, TaskTimeout } from "./tasks/runner.js";
export type { AttemptOutcome, AttemptRecord, ClientOptions, Logger } from "./telemetry.js";
export type { WorkOptions } from "./worker.js";
