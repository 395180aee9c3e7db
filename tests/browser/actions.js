// Every action of the page that changes something, for the tests that drive each in several ways.
//
// A case gets a queue of its own, and names everything else after it:
// - `setUp(queue)` prepares the server, and `path(queue)` is the page to open.
// - `reach(page, queue)` does everything but the last click, and resolves to that button.
// - `method` is the call that makes the change, and `notice` the start of the report of a success.
// - `observe(queue)` resolves to `once` after the action has run exactly once.

import { button, viewOpened } from "./browser.js";
import { DEAD_LETTER, bodies, call, createQueue, fail, publish } from "./server.js";

const dialogOf = (page) => page.getByRole("dialog");

/** Presses the buttons in turn, fills the dialog's fields, and returns the dialog's button `verb`. */
const through =
  (names, verb, fields = () => ({})) =>
  async (page, queue) => {
    for (const name of names) await button(page, name.replace("$", queue)).click();
    for (const [name, text] of Object.entries(fields(queue))) {
      await dialogOf(page).getByLabel(name).first().fill(text);
    }
    return button(dialogOf(page), verb);
  };

const direct =
  (...names) =>
  async (page, queue) => {
    for (const name of names.slice(0, -1)) await button(page, name).click();
    return button(page, names.at(-1).replace("$", queue));
  };

const ticked = (reach) => async (page, queue) => {
  await page.getByLabel("Select message 1").check();
  return reach(page, queue);
};

const filtered = (reach) => async (page, queue) => {
  await page.getByRole("searchbox", { name: "Exact kind" }).fill("mail");
  await page.keyboard.press("Enter");
  // Until the next render, the buttons are those of the previous filter.
  await viewOpened(page);
  return reach(page, queue);
};

const tab = (section) => (queue) => `/queues/${queue}${section}`;

const queueOf = async (name) => (await call("AdminService/GetQueue", { name })).queue;

const readyIn = async (queue) => Number((await queueOf(queue)).stats.ready ?? 0);

const exists = (name) =>
  queueOf(name).then(
    () => true,
    () => false,
  );

const schedulesOf = async (queue) => (await call("AdminService/ListSchedules", { queue })).schedules ?? [];

const holdsOf = async (queue) => (await call("AdminService/ListHolds", { queue })).holds ?? [];

const MAIL = { body: "a", kind: "mail", id: "a" };
const SMS = { body: "b", kind: "sms", id: "b" };

const withQueue = (fill) => async (queue) => {
  await createQueue(queue);
  await fill?.(queue);
};

const withMessages = withQueue((queue) => publish(queue, MAIL, SMS));

const withFailures = (nack) =>
  withQueue(async (queue) => {
    await fail(queue, "no mailbox", [MAIL], nack);
    await fail(queue, "no signal", [SMS], nack);
  });

/** Two schedules, so that a click on the wrong row has an effect. The cases act on the second. */
const withSchedules = (paused) =>
  withQueue(async (queue) => {
    for (const body of ["a", "b"]) {
      const spec = { cron: "0 3 29 2 *", queue, paused, message: { body: btoa(body) } };
      await call("AdminService/CreateSchedule", { name: `${queue}-${body}`, spec });
    }
  });

const withHold = (hold) =>
  withQueue(async (queue) => {
    await publish(queue, MAIL);
    if (hold) await call("AdminService/UpdateHold", { queue, kind: "mail", ...hold });
  });

const ofGroup = (verb) => async (page) => {
  await button(page.locator("[data-group]").filter({ hasText: "no mailbox" }), verb).click();
  return button(dialogOf(page), verb);
};

const ofHold = (verb, fields) => async (page, queue) => {
  await button(page, `${verb} kind “mail”`).first().click();
  return through([], verb, fields)(page, queue);
};

const retry = { method: "RedriveMessages", notice: "Retried", observe: bodies, once: ["a"] };
const promote = { method: "PromoteMessages", notice: "Promoted", observe: readyIn, once: 1 };
const remove = { method: "DeleteMessages", notice: "Deleted 1", observe: bodies, once: ["b"] };
const hold = { method: "UpdateHold", notice: "The kind", path: tab("/backlog") };
const schedule = { setUp: withSchedules(), path: tab("/schedules") };
const pausedSchedules = async (queue) => (await schedulesOf(queue)).map(({ spec }) => Boolean(spec.paused));
const isPaused = async (queue) => Boolean((await queueOf(queue)).settings.paused);
const editing = (names) => through([...names, "Edit and retry"], "Retry", () => ({ Body: "fixed" }));

export const CASES = {
  "create a queue": {
    setUp() {},
    path: () => "/queues",
    reach: through(["Create a queue"], "Create", (queue) => ({ Name: queue })),
    method: "CreateQueue",
    notice: "Created the queue",
    observe: exists,
    once: true,
  },
  "delete a queue": {
    setUp: withMessages,
    path: tab("/settings"),
    reach: through(["Delete this queue"], "Delete the queue"),
    method: "DeleteQueue",
    notice: "Deleted the queue",
    observe: exists,
    once: false,
  },
  "purge a queue": {
    setUp: withMessages,
    path: tab("/settings"),
    reach: through(["Delete all messages"], "Delete all"),
    method: "PurgeQueue",
    notice: "Deleted 2",
    observe: bodies,
    once: [],
  },
  "pause a queue": {
    setUp: withQueue(),
    path: tab(""),
    reach: direct("Pause"),
    method: "UpdateQueue",
    notice: "is paused",
    observe: isPaused,
    once: true,
  },
  "resume a queue": {
    setUp: (queue) => createQueue(queue, { paused: true }),
    path: tab(""),
    reach: direct("Resume"),
    method: "UpdateQueue",
    notice: "delivers again",
    observe: isPaused,
    once: false,
  },
  "change a setting": {
    setUp: withQueue(),
    path: tab("/settings"),
    reach: through(["max_messages: no limit. Change"], "Change", () => ({ "how many": "7" })),
    method: "UpdateQueue",
    notice: "is now 7",
    observe: async (queue) => (await queueOf(queue)).settings.maxMessages,
    once: "7",
  },
  "change a setting that asks": {
    setUp: withMessages,
    path: tab("/settings"),
    async reach(page, queue) {
      const change = through(["time_to_live: no limit. Change"], "Change", () => ({ "how long": "50s" }));
      await (await change(page, queue)).click();
      return button(page, "Change anyway");
    },
    method: "UpdateQueue",
    notice: "is now 50 s",
    observe: async (queue) => (await queueOf(queue)).settings.timeToLive,
    once: "50s",
  },
  "publish a message": {
    setUp: withQueue(),
    path: tab(""),
    reach: through(["Publish a message"], "Publish", () => ({ Body: "a" })),
    method: "Publish",
    notice: "Published message 1",
    observe: bodies,
    once: ["a"],
  },
  "delete the open message": {
    ...remove,
    setUp: withMessages,
    path: tab(""),
    reach: through(["1", "Delete"], "Delete"),
  },
  "delete ticked messages": {
    ...remove,
    setUp: withMessages,
    path: tab(""),
    reach: ticked(through(["Delete 1 selected"], "Delete")),
  },
  "delete all that match": {
    ...remove,
    setUp: withMessages,
    path: tab(""),
    reach: filtered(through(["Delete all that match"], "Delete")),
  },
  "delete a group of failures": {
    ...remove,
    setUp: withFailures(),
    path: tab("/failures"),
    reach: ofGroup("Delete"),
  },
  "delete one failure": {
    ...remove,
    setUp: withFailures(),
    path: tab("/failures"),
    reach: through(["no mailbox", "Delete this message"], "Delete"),
  },
  "promote the open message": {
    ...promote,
    setUp: withFailures(),
    path: tab(""),
    reach: direct("1", "Promote"),
  },
  "promote ticked messages": {
    ...promote,
    setUp: withFailures(),
    path: tab(""),
    reach: ticked(direct("Promote 1 selected")),
  },
  "promote all that match": {
    ...promote,
    setUp: withFailures(),
    path: tab(""),
    async reach(page, queue) {
      await page.getByRole("combobox", { name: "State" }).selectOption("retrying");
      return filtered(through(["Promote all that match"], "Promote"))(page, queue);
    },
  },
  "retry the open dead letter": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab(".dead"),
    reach: direct("1", "Retry"),
  },
  "retry ticked dead letters": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab(".dead"),
    reach: ticked(direct("Retry 1 selected")),
  },
  "retry all dead letters": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab(".dead"),
    reach: through(["Retry all"], "Retry"),
    once: ["a", "b"],
  },
  "retry a group of failures": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab("/failures"),
    reach: ofGroup("Retry"),
  },
  "retry one failure": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab("/failures"),
    reach: direct("no mailbox", "Retry this message"),
  },
  "retry a job": { ...retry, setUp: withFailures(DEAD_LETTER), path: tab("/jobs/a"), reach: direct("Retry") },
  "edit and retry a job": {
    ...retry,
    setUp: withFailures(DEAD_LETTER),
    path: tab("/jobs/a"),
    reach: editing([]),
    once: ["fixed"],
  },
  "cancel a job": {
    setUp: withMessages,
    path: tab("/jobs/a"),
    reach: through(["Cancel"], "Cancel the job"),
    method: "CancelMessage",
    notice: "The job is cancelled",
    observe: bodies,
    once: ["b"],
  },
  "pause a kind": {
    ...hold,
    setUp: withHold(),
    reach: ofHold("Pause"),
    observe: async (queue) => (await holdsOf(queue)).map(({ pausedAt }) => Boolean(pausedAt)),
    once: [true],
  },
  "resume a kind": {
    ...hold,
    setUp: withHold({ paused: true }),
    reach: ofHold("Resume"),
    observe: holdsOf,
    once: [],
  },
  "throttle a kind": {
    ...hold,
    setUp: withHold(),
    reach: ofHold("Throttle", () => ({ Rate: "5/s" })),
    observe: async (queue) => (await holdsOf(queue)).map(({ rateLimit }) => rateLimit.messages),
    once: [5],
  },
  "stop throttling a kind": {
    ...hold,
    setUp: withHold({ rateLimit: { messages: 5 } }),
    reach: ofHold("Stop throttling"),
    observe: holdsOf,
    once: [],
  },
  "create a schedule": {
    ...schedule,
    setUp: withQueue(),
    reach: through(["Add a schedule"], "Create", (queue) => ({ Name: queue, Cron: "@yearly" })),
    method: "CreateSchedule",
    notice: "Created the schedule",
    observe: pausedSchedules,
    once: [false],
  },
  "edit a schedule": {
    ...schedule,
    reach: through(["Edit $-b"], "Change", () => ({ Cron: "@yearly" })),
    method: "UpdateSchedule",
    notice: "Changed the schedule",
    observe: async (queue) => (await schedulesOf(queue)).map(({ spec }) => spec.cron),
    once: ["0 3 29 2 *", "@yearly"],
  },
  "run a schedule": {
    ...schedule,
    reach: direct("Run now $-b"),
    method: "RunSchedule",
    notice: "published message 1",
    observe: bodies,
    once: ["b"],
  },
  "pause a schedule": {
    ...schedule,
    reach: direct("Pause $-b"),
    method: "UpdateSchedule",
    notice: "is paused",
    observe: pausedSchedules,
    once: [false, true],
  },
  "resume a schedule": {
    ...schedule,
    setUp: withSchedules(true),
    reach: direct("Resume $-b"),
    method: "UpdateSchedule",
    notice: "runs again",
    observe: pausedSchedules,
    once: [true, false],
  },
  "delete a schedule": {
    ...schedule,
    reach: through(["Delete $-b"], "Delete"),
    method: "DeleteSchedule",
    notice: "Deleted the schedule",
    observe: async (queue) => (await schedulesOf(queue)).map(({ name }) => name.at(-1)),
    once: ["a"],
  },
};
