// An action reaches only the object that the user was asked about, whatever changes meanwhile.

import test from "node:test";
import assert from "node:assert/strict";
import { button, interceptChanges, open, row, viewOpened, waitForStatus } from "./browser.js";
import { bodies, call, createQueue, fail, publish, receive, succeed } from "./server.js";

const dialogOf = (page) => page.getByRole("dialog");

test("Cancel spares a new job that has taken the ID", async () => {
  await createQueue("reused");
  await publish("reused", { body: "old", id: "one" });
  await open("/queues/reused/jobs/one", async (page) => {
    await button(page, "Cancel").click();
    await dialogOf(page).waitFor();
    await succeed("reused", (await receive("reused"))[0].receipt, "");
    await publish("reused", { body: "new", id: "one" });
    await button(page, "Cancel the job").click();
    await dialogOf(page).getByText("this ID now belongs to a newer job").waitFor();
    assert.deepEqual(await bodies("reused"), ["new"]);
  });
});

test("a tick stays with its message when a worker takes it", async () => {
  await createQueue("taken");
  await publish("taken", "a", "b");
  await open("/queues/taken", async (page) => {
    await page.getByRole("combobox", { name: "State" }).selectOption("ready");
    await button(page, "Delete all that match").waitFor();
    await page.getByLabel("Select message 1").check();
    await receive("taken", 1);
    await page.getByText("1 no longer in this list", { exact: true }).waitFor();
    await button(page, "Delete 1 selected").click();
    await dialogOf(page).getByText("There is nothing to delete").waitFor();
    await button(dialogOf(page), "Close").click();

    await page.getByRole("combobox", { name: "State" }).selectOption("every state");
    await row(page, "1", "leased");
    await page.getByLabel("Select all").check();
    await button(page, "Delete 2 selected").click();
    await dialogOf(page).getByText("Workers are running 1 of them.").waitFor();
  });
});

test("a bulk deletion gives the count, and spares what arrives after the question", async () => {
  await createQueue("counted");
  const mail = (body) => ({ body, kind: "mail" });
  await publish("counted", ...Array.from({ length: 120 }, () => mail("old")));
  await open("/queues/counted", async (page) => {
    await page.getByRole("searchbox", { name: "Exact kind" }).fill("mail");
    await page.keyboard.press("Enter");
    await button(page, "Delete all that match").click();
    await dialogOf(page).getByText("120 messages of counted will be deleted").waitFor();
    await publish("counted", mail("new"));
    await button(dialogOf(page), "Delete").click();
    await waitForStatus(page, "Deleted 120 messages.");
    assert.deepEqual(await bodies("counted"), ["new"]);
  });
});

test("a bulk deletion asks again if older messages have come to match", async () => {
  await createQueue("worsening");
  await publish("worsening", "running");
  const [{ receipt }] = await receive("worsening");
  await fail("worsening", "timeout", ["failed"]);
  await open("/queues/worsening/failures", async (page) => {
    await button(page, "Delete").click();
    await page.getByRole("dialog", { name: "Delete 1 failed message?" }).waitFor();
    await call("QueueService/Nack", {
      queue: "worsening",
      receipts: [receipt],
      reason: "timeout",
      delay: "3600s",
    });
    await button(dialogOf(page), "Delete").click();
    await dialogOf(page).getByText("By now, 2 messages match.").waitFor();
    assert.deepEqual(await bodies("worsening"), ["running", "failed"]);
  });
});

test("a filter counts without Enter, and no button acts on the list from before it", async () => {
  await createQueue("hasty");
  await fail(
    "hasty",
    "timeout",
    ["mail", "sms"].map((kind) => ({ kind, body: kind })),
  );
  await open("/queues/hasty/failures", async (page) => {
    const field = page.getByRole("searchbox", { name: "Exact kind" });
    await page.getByText("2 retrying").waitFor();
    await field.fill("mail");
    await page.getByText("1 retrying").waitFor();

    // The space keeps the text from counting before the click.
    await field.fill("fax ");
    await button(page, "Retry all that match").click();
    await page.getByText("No failed message matches.").waitFor();
    assert.equal(await dialogOf(page).count(), 0);
  });
});

for (const [opener, verb] of [
  ["Delete all messages", "Delete all"],
  ["Delete this queue", "Delete the queue"],
]) {
  test(`${opener} spares a new queue of the same name`, async () => {
    const name = verb.replaceAll(" ", "-");
    await createQueue(name);
    await publish(name, "old");
    await open(`/queues/${name}/settings`, async (page) => {
      await button(page, opener).click();
      await dialogOf(page).getByText("1 message will be deleted").waitFor();
      await call("AdminService/DeleteQueue", { name });
      await createQueue(name);
      await publish(name, "new");
      await button(page, verb).click();
      await dialogOf(page).getByText("has been deleted and created again").waitFor();
      assert.deepEqual(await bodies(name), ["new"]);
    });
  });
}

test("deleting a queue asks again if messages have arrived, and Back closes the question", async () => {
  await createQueue("grown");
  await open("/queues/grown/settings", async (page) => {
    await button(page, "Delete this queue").click();
    await dialogOf(page).getByText("0 messages will be deleted").waitFor();
    await publish("grown", "a");
    await button(page, "Delete the queue").click();
    await dialogOf(page).getByText("The queue now has 1 message.").waitFor();
    await page.goBack();
    await dialogOf(page).waitFor({ state: "hidden" });
    await waitForStatus(page, "nothing was changed");
    assert.deepEqual(await bodies("grown"), ["a"]);
  });
});

test("a request that the browser sends twice runs once, and its outcome is unknown", async () => {
  await createQueue("resent");
  await open("/queues/resent", async (page) => {
    await interceptChanges(page, async (route) => {
      await route.fetch();
      await route.continue();
    });
    await button(page, "Publish a message").click();
    await button(page, "Publish").click();
    await dialogOf(page).getByText("The change may have been made").waitFor();
    assert.deepEqual(await bodies("resent"), [""]);
  });
});

test("the second half of a double click confirms no question that has opened under the pointer", async () => {
  await createQueue("bounced");
  await publish("bounced", "a");
  await open("/queues/bounced/settings", async (page) => {
    await button(page, "Delete all messages").click();
    await dialogOf(page).getByText("1 message will be deleted").waitFor();
    await button(page, "Delete all").hover();
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    await viewOpened(page);
    assert.ok(await button(dialogOf(page), "Cancel").isVisible());
    assert.deepEqual(await bodies("bounced"), ["a"]);
  });
});

test("two taps, which count as single clicks, run a schedule once", async () => {
  await createQueue("tapped");
  await call("AdminService/CreateSchedule", { name: "tapped", spec: { queue: "tapped", cron: "@yearly" } });
  await open("/queues/tapped/schedules", async (page) => {
    await button(page, "Run now tapped").evaluate((button) => [button.click(), button.click()]);
    await waitForStatus(page, "published message");
    await viewOpened(page);
    assert.deepEqual(await bodies("tapped"), [""]);
  });
});

test("a held key publishes once, and the next dialog is empty", async () => {
  await createQueue("leaned");
  await open("/queues/leaned", async (page) => {
    await button(page, "Publish a message").click();
    await page.getByRole("textbox", { name: "Kind" }).fill("first");
    await page.keyboard.down("Enter");
    await waitForStatus(page, "Published message 1.");
    for (let repeats = 0; repeats < 5; repeats++) await page.keyboard.down("Enter");
    await page.keyboard.up("Enter");
    await button(page, "Publish a message").click();
    assert.equal(await page.getByRole("textbox", { name: "Kind" }).last().inputValue(), "");
    assert.deepEqual(await bodies("leaned"), [""]);
  });
});

test("a retry that changes nothing says why", async () => {
  await createQueue("due");
  await fail("due", "timeout", ["a", "b"], { delay: "0s" });
  await open("/queues/due/failures", async (page) => {
    await button(page, "Retry all").click();
    await button(dialogOf(page), "Retry").click();
    await waitForStatus(page, "Retried 0 messages. 2 failed messages are already due");
  });
});

test("creating a queue that exists is an error, and a new queue opens", async () => {
  await createQueue("existing");
  await open("/queues", async (page) => {
    await button(page, "Create a queue").click();
    for (const [name, error] of [
      ["existing", "exists already"],
      ["two words", "name"],
    ]) {
      await dialogOf(page).getByLabel("Name").fill(name);
      await button(page, "Create").click();
      await dialogOf(page).getByRole("alert").getByText(error).waitFor();
    }
    await dialogOf(page).getByLabel("Name").fill("shop/new ");
    await dialogOf(page).getByLabel("Order of delivery").selectOption("ORDERING_FIFO");
    await button(page, "Create").click();
    await page.getByRole("heading", { name: "Queues / shop/new" }).waitFor();
    const { queue } = await call("AdminService/GetQueue", { name: "shop/new" });
    assert.equal(queue.settings.ordering, "ORDERING_FIFO");
  });
});
