// Rotation of tokens and certificates while a client runs.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import type { Http2SecureServer } from "node:http2";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { Client, findProfile } from "../src/index.js";
import { SECOND, type Identity, FIRST } from "./certificates.js";
import { Permission } from "../src/proto.js";
import { profile, Proxy, server, TIMEOUT, until } from "./server.js";

const directory = mkdtempSync(join(tmpdir(), "bbq-credentials-"));
process.once("exit", () => rmSync(directory, { recursive: true }));

function write(name: string, text: string): string {
  writeFileSync(join(directory, name), text);
  return join(directory, name);
}

/** Creates a token that may do everything. */
async function createToken(name: string) {
  const grants = [{ permission: Permission.ADMIN, queuePattern: "*" }];
  const { secret, token } = await server.client.admin.createToken({ name, grants });
  return { secret, revoke: () => server.client.admin.revokeToken({ id: token!.id }) };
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

test("a token file is read again while the client runs", TIMEOUT, async (context) => {
  const proxy = await Proxy.start(context);
  const client = await proxy.connect({ tokenFile: write("token", `${profile.token}\n`) });
  const { secret } = await createToken("newer");
  write("token", secret);
  await until(async () => {
    await client.listTopics();
    return proxy.calls.at(-1)!.headers.authorization === `Bearer ${secret}`;
  });
});

test("a new connection has the last good certificates", TIMEOUT, async (context) => {
  // One certificate serves as the server's, the client's and their CA.
  const mutual = (identity: Identity) => ({ ...identity, ca: identity.cert, requestCert: true });
  const files = ({ cert, key }: Identity) => ({
    ca: write("ca", cert),
    clientCertificate: write("chain", cert),
    clientKey: write("key", key),
  });
  const proxy = await Proxy.start(context, mutual(FIRST));
  const client = await proxy.connect(files(FIRST));
  await client.listTopics();
  for (const identity of [SECOND, { ...SECOND, key: FIRST.key }, { cert: "", key: "" }]) {
    files(identity);
    (proxy.listener as Http2SecureServer).setSecureContext(mutual(SECOND));
    proxy.dropConnections();
    await client.listTopics();
  }
});

test("a server that wants a client certificate is not waited for", TIMEOUT, async (context) => {
  const { url } = await Proxy.start(context, {
    ...FIRST,
    ca: FIRST.cert,
    requestCert: true,
    rejectUnauthorized: true,
  });
  const connecting = Client.connect({ url, ca: FIRST.cert }, { waitMs: 600_000 });
  await assert.rejects(connecting, { reason: "CLIENT_CERTIFICATE_REFUSED" });
});

test(
  "a refused token is waited for only if it is in a file and was once accepted",
  TIMEOUT,
  async (context) => {
    const { mock: log } = context.mock.method(console, "error", () => {});
    const [proxy, old] = [await Proxy.start(context), await createToken("old")];
    const tokenFile = write("late", old.secret);
    const [file, neverAccepted] = [await proxy.connect({ tokenFile }), await proxy.connect({ tokenFile })];
    const literal = await proxy.connect({ token: old.secret });
    for (const client of [file, literal]) await client.listTopics();
    await old.revoke();
    for (const client of [literal, neverAccepted])
      await assert.rejects(client.listTopics(), { code: "UNAUTHENTICATED" });
    const waiting = file.listTopics();
    await until(() => log.callCount() === 1);
    write("late", profile.token!);
    await waiting;
  },
);
