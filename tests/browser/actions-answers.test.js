// Every action reports its own answer, however late, and calls a lost answer unknown.

import assert from "node:assert/strict";
import { before } from "node:test";
import { button, interceptChanges, viewOpened } from "./browser.js";
import { driveEach } from "./drive.js";
import { bodies, createQueue, publish } from "./server.js";

before(async () => {
  await createQueue("bystander");
  await publish("bystander", "stays");
});

driveEach("answered while another question is open", async (page, pressed, { notice }) => {
  const [arrived, answer] = [Promise.withResolvers(), Promise.withResolvers()];
  await interceptChanges(page, async (route) => {
    const response = await route.fetch();
    arrived.resolve();
    await answer.promise;
    await route.fulfill({ response });
  });
  await pressed.click();
  await arrived.promise;
  await page.getByText("waiting for the server").waitFor();
  await page.evaluate(() => (location.hash = "/queues/bystander/settings"));
  await page.getByRole("heading", { name: "bystander" }).waitFor();
  await button(page, "Delete all messages").click();
  const question = page.getByRole("dialog").getByText("1 message will be deleted");
  await question.waitFor();
  answer.resolve();
  await page.locator(".notice").filter({ hasText: notice }).filter({ hasNotText: "waiting" }).waitFor();
  await viewOpened(page);
  assert.ok(await question.isVisible());
  assert.deepEqual(await bodies("bystander"), ["stays"]);
});

driveEach("with its answer lost", async (page, pressed) => {
  await interceptChanges(page, async (route) => {
    await route.fetch();
    await route.abort();
  });
  await pressed.click();
  await page.getByRole("alert").getByText("The change may have been made").waitFor();
  assert.doesNotMatch(await page.locator("body").innerText(), /Nothing was/);
});
