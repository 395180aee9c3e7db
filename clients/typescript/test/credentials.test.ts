// Rotation of tokens and certificates while a client runs.

import { Code, type HandlerContext } from "@connectrpc/connect";
import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import type { PublishRequest } from "../src/gen/bbq/v1/queue_service_pb.js";
import { Client, findProfile, loadProfile } from "../src/index.js";
import { SECOND, type Identity, FIRST } from "./certificates.js";
import { connect, published, serve, serveSecurely, statusError } from "./server.js";

const directory = mkdtempSync(join(tmpdir(), "bbq-credentials-"));
process.once("exit", () => rmSync(directory, { recursive: true }));

function write(name: string, text: string): string {
  writeFileSync(join(directory, name), text);
  return join(directory, name);
}

function recordTokens(sent: (string | null)[]) {
  return {
    publish(request: PublishRequest, { requestHeader }: HandlerContext) {
      sent.push(requestHeader.get("authorization"));
      return published(request);
    },
  };
}

test("a profile has one usable token", (context) => {
  assert.throws(
    () => Client.connectLazily({ url: "https://a", token: "t", tokenFile: "token" }),
    /both `token` and `token_file`/,
  );
  const path = write("client.toml", 'url = "https://a"\ntoken = "t"');
  context.after(() => delete process.env["BBQ_TOKEN_FILE"]);
  for (const file of ["missing", write("empty", "\n"), write("long", "two\nlines")]) {
    process.env["BBQ_TOKEN_FILE"] = file;
    assert.throws(
      () => Client.connectLazily(findProfile(path)),
      (error: Error) => error.message.includes(file),
    );
  }
});

test("a token file is read again after a second", async (context) => {
  let now = 0;
  context.mock.method(performance, "now", () => now);
  const sent: string[] = [];
  const url = await serve(context, recordTokens(sent));
  write("token", "old\n");
  const client = await connect(
    context,
    loadProfile(write("client.toml", `url = "${url}"\ntoken_file = "token"`)),
  );
  for (const text of ["new", "new", ""]) {
    write("token", text);
    await client.publish("q", "x");
    now += 1_001;
  }
  assert.deepEqual(sent, ["Bearer old", "Bearer new", "Bearer new"]);
});

test("a new connection has the last good certificates", async (context) => {
  // One certificate serves as the server's, the client's and their CA.
  const mutual = (identity: Identity) => ({ ...identity, ca: identity.cert, requestCert: true });
  const files = ({ cert, key }: Identity) => ({
    ca: write("ca", cert),
    clientCertificate: write("chain", cert),
    clientKey: write("key", key),
  });
  const sent: string[] = [];
  const { url, rotate } = await serveSecurely(context, mutual(FIRST), recordTokens(sent));
  const client = await connect(context, { url, ...files(FIRST) });
  await client.publish("q", "x");
  for (const identity of [SECOND, { ...SECOND, key: FIRST.key }, { cert: "", key: "" }]) {
    files(identity);
    rotate(mutual(SECOND));
    await client.publish("q", "x");
  }
  assert.deepEqual(sent, [null, null, null, null]);
});

test("a refused token is waited for only if it is in a file and was once accepted", async (context) => {
  const { mock: log } = context.mock.method(console, "error", () => {});
  let [valid, refusals] = ["old", 0];
  const url = await serve(context, {
    ack(_, { requestHeader }) {
      if (requestHeader.get("authorization") === `Bearer ${valid}`) return {};
      refusals += 1;
      if (refusals === 5) write("late", valid);
      throw statusError(Code.Unauthenticated, "BAD_TOKEN");
    },
  });
  const profile = { url, tokenFile: write("late", "old") };
  const [file, literal] = [await connect(context, profile), await connect(context, { url, token: "old" })];
  const neverAccepted = await connect(context, profile);
  for (const client of [file, literal]) await client.ack("q", ["r"]);
  valid = "new";
  for (const client of [literal, neverAccepted])
    await assert.rejects(client.ack("q", ["r"]), { reason: "BAD_TOKEN" });
  await file.ack("q", ["r"]);
  assert.equal(refusals, 5);
  assert.equal(log.callCount(), 1);
});
