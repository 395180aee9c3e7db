// A form saves exactly what the user has changed.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, row, waitForStatus } from "./browser.js";
import { DEAD_LETTER, bodies, call, createQueue, fail, publish, receive, token } from "./server.js";

const dialogOf = (page) => page.getByRole("dialog");

const settingsOf = async (name) => (await call("AdminService/GetQueue", { name })).queue.settings;

const specOf = async (name) => (await call("AdminService/GetSchedule", { name })).schedule.spec;

const openSetting = (page, name) => page.getByRole("button", { name: new RegExp(`^${name}: `) }).click();

async function submit(page, verb = "Change") {
  await button(dialogOf(page), verb).click();
  await dialogOf(page).waitFor({ state: "hidden" });
}

async function changeSetting(page, name, text) {
  await openSetting(page, name);
  await dialogOf(page).getByRole("textbox").fill(text);
  await button(dialogOf(page), "Change").click();
}

const ODD_SETTINGS = {
  description: " two\nlines ",
  leaseDuration: "3725.001s",
  processingTimeout: "90061.500s",
  maxAttempts: 0,
  retryBackoff: { initial: "0.020s", multiplier: 1.001, max: "750s" },
  rateLimit: { messages: 7, period: "61.250s", burst: 3 },
  rateLimitPerKey: { messages: 1000000, period: "86400s", burst: 1 },
  maxInFlight: 12345,
  circuitBreaker: { failures: 3, maxProbeInterval: "0.250s", maxOpen: "3661s" },
  delay: "0.001s",
  timeToLive: "2630017s",
  maxMessages: "9007199254740993",
  maxBytes: "67108865",
  deduplicationWindow: "601s",
  outcomeRetention: "90001s",
};

for (const [queue, settings] of Object.entries({ plain: {}, odd: ODD_SETTINGS })) {
  test(`each setting of a queue with ${queue} values is saved unchanged`, async () => {
    await createQueue(queue, settings);
    const before = await settingsOf(queue);
    await open(`/queues/${queue}/settings`, async (page) => {
      const buttons = page.getByRole("button", { name: /\. Change$/ });
      await buttons.first().waitFor();
      assert.equal(await buttons.count(), 25);
      for (const opener of await buttons.all()) {
        await opener.click();
        await submit(page);
      }
      assert.deepEqual(await settingsOf(queue), before);
    });
  });
}

test("each field's own text reads back as the same value", async () => {
  await createQueue("retyped", { ...ODD_SETTINGS, description: "" });
  const before = await settingsOf("retyped");
  await open("/queues/retyped/settings", async (page) => {
    for (const field of Object.keys(ODD_SETTINGS).slice(1)) {
      const setting = field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
      await openSetting(page, setting);
      await dialogOf(page).waitFor();
      for (const input of await dialogOf(page).getByRole("textbox").all()) {
        await input.fill(`${await input.inputValue()} `);
      }
      await submit(page);
      await waitForStatus(page, `${setting} of retyped is now`);
    }
    assert.deepEqual(await settingsOf("retyped"), before);
  });
});

test("a schedule, a hold and a dead letter are saved unchanged", async () => {
  const queue = "untouched";
  await createQueue(queue);
  const message = {
    body: btoa("one\r\ntwo"),
    attributes: { " a=b ": " x\ny " },
    kind: "sync",
    id: "own",
    priority: 3,
  };
  const spec = { queue, cron: "0 3 29 2 *", timeZone: "Asia/Kolkata", missedAfter: "90.500s", message };
  await call("AdminService/CreateSchedule", { name: queue, spec });
  await fail(queue, "bad", [{ body: "\ufeffone\r\n", id: "dead" }], DEAD_LETTER);
  await call("AdminService/UpdateHold", { queue, kind: "mail", rateLimit: ODD_SETTINGS.rateLimit });
  const state = async () => [await specOf(queue), await call("AdminService/ListHolds", { queue })];
  const before = await state();
  await open(`/queues/${queue}/schedules`, async (page) => {
    await button(page, `Edit ${queue}`).click();
    await submit(page);
    await page.getByRole("link", { name: "Backlog" }).click();
    await button(page, "Throttle kind “mail”").click();
    await submit(page, "Throttle");
    await page.evaluate((path) => (location.hash = path), `/queues/${queue}/jobs/dead`);
    await button(page, "Edit and retry").click();
    await submit(page, "Retry");
    assert.deepEqual(await state(), before);
    assert.deepEqual(await bodies(queue), ["\ufeffone\r\n"]);
  });
});

test("a new multiplier leaves the delays as they are, even if somebody has changed one meanwhile", async () => {
  const name = "backed-off";
  await createQueue(name, { retryBackoff: { initial: "0.250s", max: "750s" } });
  await open(`/queues/${name}/settings`, async (page) => {
    await openSetting(page, "retry_backoff");
    await page.getByLabel("Multiplier").fill("3");
    const settings = { retryBackoff: { initial: "0.020s", max: "750s" } };
    await call("AdminService/UpdateQueue", { name, settings, updateMask: "retryBackoff" });
    await submit(page);
    assert.deepEqual((await settingsOf(name)).retryBackoff, {
      initial: "0.020s",
      multiplier: 3,
      max: "750s",
    });
  });
});

test("durations and sizes are read as the command line prints them, and doubtful ones are refused", async () => {
  await createQueue("spelled");
  await open("/queues/spelled/settings", async (page) => {
    await changeSetting(page, "time_to_live", "7days");
    await waitForStatus(page, "is now 7 d.");
    await changeSetting(page, "max_bytes", "64MiB");
    await waitForStatus(page, "is now 64 MiB.");
    const parse = (name, texts) =>
      page.evaluate(
        async ([name, texts]) => {
          const notation = await import("./notation.js");
          return texts.map((text) => {
            try {
              return notation[name](text);
            } catch {
              return "refused";
            }
          });
        },
        [name, texts],
      );
    const check = async (name, cases) =>
      assert.deepEqual(await parse(name, Object.keys(cases)), Object.values(cases));
    await check("parseDuration", {
      "1year 1month 1day 1h 1m 1s 1ms": "34277677.001s",
      "1 hour, 30 minutes": "5400s",
      "1H30M": "5400s",
      "1.1s": "1.1s",
      "2w": "1209600s",
      P1DT12H: "129600s",
      PT1M: "60s",
      0: "0s",
      30: "refused",
      "5M": "refused",
      P1M: "refused",
      P: "refused",
      "1,5h": "refused",
      "-1s": "refused",
      "0.5ms": "refused",
    });
    await check("parseSize", {
      "64.00 MiB": "67108864",
      "1.5GB": "1500000000",
      "64kb": "64000",
      "10,000": "10000",
      "7 B": "7",
      "1.000": "refused",
      "1,5GiB": "refused",
      B: "refused",
    });
  });
});

test("a setting that deletes messages or changes another setting asks first", async () => {
  await createQueue("asked");
  await open("/queues/asked/settings", async (page) => {
    await openSetting(page, "ordering");
    await dialogOf(page).getByRole("combobox").selectOption("FIFO");
    await button(dialogOf(page), "Change").click();
    await dialogOf(page).getByText("also changes max_attempts from 25 to no limit").waitFor();
    await submit(page, "Change anyway");

    await publish("asked", "a", "b");
    await changeSetting(page, "time_to_live", "1s");
    await dialogOf(page).getByText("This deletes 2 messages.").waitFor();
    await page.keyboard.press("Enter");
    await waitForStatus(page, "nothing was changed");
    assert.equal((await settingsOf("asked")).timeToLive, undefined);
  });
});

test("editing a schedule keeps what somebody else has changed meanwhile", async () => {
  const name = "shared";
  await createQueue(name);
  const message = { body: btoa("old"), attributes: { a: "1", gone: "x", odd: " two\nlines" } };
  await call("AdminService/CreateSchedule", { name, spec: { queue: name, cron: "@yearly", message } });
  await open("/schedules", async (page) => {
    await button(page, `Edit ${name}`).click();
    assert.equal(await page.getByRole("textbox", { name: "Body" }).inputValue(), "old");
    await page.getByRole("textbox", { name: "Attributes" }).fill("a=2\nodd= two⏎lines");
    await page.getByRole("textbox", { name: "Kind" }).fill("sync");
    await page.getByLabel("If the last run is unfinished").selectOption("skip");
    const theirs = { body: btoa("new"), attributes: { ...message.attributes, b: "3" } };
    const spec = { cron: "@monthly", message: theirs };
    await call("AdminService/UpdateSchedule", { name, spec, updateMask: "cron,message" });
    await submit(page);
    const saved = await specOf(name);
    assert.partialDeepStrictEqual(saved, {
      cron: "@monthly",
      message: { body: theirs.body, kind: "sync", id: "schedule:shared" },
    });
    assert.deepEqual(saved.message.attributes, { a: "2", b: "3", odd: " two\nlines" });

    const ownRow = page.getByRole("row").filter({ has: button(page, name) });
    await ownRow.getByRole("link", { name: "no overlap" }).waitFor();
    await button(page, name).click();
    for (const text of ["sync", "new", "b=3"]) await dialogOf(page).getByText(text).waitFor();
  });
});

test("a schedule that code declares says so, and keeps its ID", async () => {
  const name = "declared";
  await createQueue(name);
  const message = { kind: "report", id: "cron:report", body: btoa("\0") };
  await call("AdminService/CreateSchedule", { name, spec: { queue: name, cron: "@yearly", message } });
  await open(`/queues/${name}/schedules`, async (page) => {
    await button(page, `Edit ${name}`).click();
    await dialogOf(page).getByText("The next worker that starts restores").waitFor();
    assert.ok(await page.getByLabel("If the last run is unfinished").isDisabled());
    assert.ok(await page.getByRole("textbox", { name: "Kind" }).isDisabled());
    await page.getByLabel("Cron expression or interval").fill("@every 300d");
    await submit(page);
    assert.partialDeepStrictEqual(await specOf(name), { cron: "@every 300d", message });
  });
});

test("an attribute with commas is published, found and deleted as one", async () => {
  await createQueue("directory");
  await publish("directory", { body: "other", attributes: { dn: "cn=bob", ou: "eng" } });
  await open("/queues/directory", async (page) => {
    await button(page, "Publish a message").click();
    await page.getByRole("textbox", { name: "Body" }).fill("bob");
    await page.getByRole("textbox", { name: "Attributes" }).fill("dn=cn=bob,ou=eng\n\nsite=1");
    await submit(page, "Publish");
    const filterBy = async (name, text) => {
      await page.getByRole("searchbox", { name }).last().fill(text);
      await page.keyboard.press("Enter");
    };
    await filterBy("Filter by attributes", "dn=cn=bob,ou=eng");
    await filterBy("Another attribute", "site=1");
    await page.getByRole("table").filter({ hasText: "bob", hasNotText: "other" }).waitFor();
    await button(page, "Delete all that match").click();
    await dialogOf(page).getByText("1 message of directory will be deleted").waitFor();
    await submit(page, "Delete");
    assert.deepEqual(await bodies("directory"), ["other"]);
  });
});

test("an invalid filter keeps its error, and lists nothing", async () => {
  await createQueue("sifted");
  await publish("sifted", "a");
  await open("/queues/sifted", async (page) => {
    await row(page, "1", "a");
    await page.getByRole("searchbox", { name: "Filter by attributes" }).fill("region");
    await page.keyboard.press("Enter");
    await button(page, "Reload").click();
    await page.waitForResponse("**/GetQueue");
    await page.waitForResponse("**/GetQueue");
    assert.ok(await page.getByText('"region" is not an attribute').isVisible());
    assert.equal(await page.getByRole("table").count(), 0);
  });
});

test("a job is found with a stray space, unless an ID really has that space", async () => {
  await createQueue("spaced");
  await publish("spaced", ...["a", "b", "b "].map((id) => ({ id, body: `<${id}>` })));
  await receive("spaced");
  for (const [typed, body] of [
    ["a ", "<a>"],
    ["“a”", "<a>"],
    ["b ", "<b >"],
  ]) {
    await open("/queues/spaced/jobs", async (page) => {
      await page.getByRole("searchbox", { name: "Find a job" }).fill(typed);
      await page.keyboard.press("Enter");
      assert.equal(await page.getByLabel("Body", { exact: true }).textContent(), body);
    });
  }
});

test("a token logs in with the quotes around it, and a stray character in it is named", async () => {
  const scenario = async (page) => {
    const logIn = async (text) => {
      await page.getByLabel("Token").fill(text);
      await page.keyboard.press("Enter");
    };
    await logIn(`${token.slice(0, 9)}…`);
    await page.getByRole("alert").getByText("U+2026").waitFor();
    await logIn(` “${token}”\u200b`);
    await button(page, "Log out").waitFor();
  };
  await open("/queues", scenario, { as: "" });
});
