// "Edit and retry": a dead job returns with a corrected body, and no other byte changes.

import test from "node:test";
import assert from "node:assert/strict";
import { button, open, waitForStatus } from "./browser.js";
import { DEAD_LETTER, bodies, call, createQueue, fail, receive, tokenFor } from "./server.js";

const editor = (page) => page.getByRole("dialog").getByRole("textbox", { name: "Body" });

const submit = (page) => button(page.getByRole("dialog"), "Retry").click();

async function createWithDeadLetters(queue, ...messages) {
  await createQueue(queue);
  await fail(queue, "bad address", messages, DEAD_LETTER);
}

test("a dead job is retried with a corrected body, and keeps its ID and options", async () => {
  const options = { id: "mail-1", kind: "mail", fairnessKey: "ada" };
  await createWithDeadLetters(
    "fixed",
    { body: '{"to":"ada@"}', ...options },
    { body: "other", id: "mail-2" },
  );
  const scenario = async (page) => {
    await button(page, "Edit and retry").click();
    assert.equal(await editor(page).inputValue(), '{"to":"ada@"}');
    await editor(page).fill('{"to":"ada@example.com"}');
    await submit(page);
    await waitForStatus(page, "Retried the job mail-1 with the new body.");
    await page.getByRole("region", { name: "Job" }).getByText("ada@example.com").waitFor();
    assert.deepEqual(await bodies("fixed"), ['{"to":"ada@example.com"}']);
    assert.partialDeepStrictEqual((await receive("fixed"))[0].message, options);
  };
  await open("/queues/fixed/jobs/mail-1", scenario, { as: await tokenFor("MANAGE", "fixed") });
});

for (const [name, body] of [
  ["lf", "\n\tgrüße 🙂 \n\n"],
  ["crlf", "\ufeffone\r\ntwo\r\n"],
]) {
  test(`an edit keeps all other bytes of a body with ${name.toUpperCase()} line endings`, async () => {
    await createWithDeadLetters(name, body);
    await open(`/queues/${name}.dead`, async (page) => {
      await button(page, "1").click();
      await button(page, "Edit and retry").click();
      await editor(page).press("Control+End");
      await page.keyboard.type("!");
      await submit(page);
      await waitForStatus(page, "with the new body.");
      assert.deepEqual(await bodies(name), [`${body}!`]);
    });
  });
}

test("a body that is binary, cut or has mixed line endings is not offered for editing", async () => {
  const refused = [Buffer.from([0xff, 0xfe]), "\b\x01", "one\r\ntwo\n", "one\rtwo", "x".repeat(300)];
  await createQueue("raw");
  for (const [index, body] of refused.entries())
    await fail("raw", `error ${"abcde"[index]}`, [{ body }], DEAD_LETTER);
  await fail("raw", "plain", ["text"], DEAD_LETTER);
  await open("/queues/raw/failures", async (page) => {
    for (const letter of "abcde") {
      await button(page, `error ${letter}`).click();
      await page.getByLabel("Error", { exact: true }).getByText(`error ${letter}`).waitFor();
      assert.equal(await button(page, "Edit and retry").count(), 0, letter);
    }
    await button(page, "plain").click();
    await button(page, "Edit and retry").click();
    await editor(page).fill("");
    await submit(page);
    await waitForStatus(page, "with the new body.");
    assert.deepEqual(await bodies("raw"), [""]);
  });
});

test("an edit stays with its dead letter, even if a newer one takes the ID", async () => {
  await createWithDeadLetters("raced", { body: "old", id: "one" });
  await open("/queues/raced/jobs/one", async (page) => {
    await button(page, "Edit and retry").click();
    await editor(page).fill("edited");
    await call("AdminService/DeleteMessages", {
      queue: "raced",
      selector: { id: "one", sourceQueue: "raced" },
    });
    await fail("raced", "bad address", [{ body: "new", id: "one" }], DEAD_LETTER);
    await submit(page);
    await page.getByRole("dialog").getByText("Nothing was retried: the dead letter has left").waitFor();
    assert.equal(await editor(page).inputValue(), "edited");
  });
});
