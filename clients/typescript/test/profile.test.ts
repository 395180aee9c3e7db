// Parsing and validation of profiles.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { inspect } from "node:util";

import { readToken } from "../src/credentials.js";
import { Client, findProfile, loadProfile } from "../src/index.js";

function writeProfile(text: string): string {
  const directory = mkdtempSync(join(tmpdir(), "bbq-profile-"));
  process.once("exit", () => rmSync(directory, { recursive: true }));
  writeFileSync(join(directory, "client.toml"), text);
  return join(directory, "client.toml");
}

test("paths are relative to the profile, and inline PEM is kept", () => {
  const path = writeProfile('url = "https://a"\nca = "ca.pem"\nclient_key = "-----BEGIN X"\ntoken = "t"\n');
  const profile = loadProfile(path);
  assert.deepEqual(profile, {
    url: "https://a",
    ca: join(path, "../ca.pem"),
    clientKey: "-----BEGIN X",
    token: "t",
  });
});

test("errors name the problem", () => {
  assert.throws(() => loadProfile(writeProfile('url = "https://a"\nport = "1"\n')), /unknown key `port`/);
  assert.throws(() => loadProfile(writeProfile('token = "t"\n')), /`url` is missing/);
  assert.throws(() => loadProfile("/nowhere/client.toml"), /bbq serve/);
  assert.throws(() => Client.connectLazily("http://example.org:6789"), /unencrypted/);
  assert.throws(() => Client.connectLazily({ url: "https://a", transport: "http3" }), /no HTTP\/3/);
  assert.throws(() => Client.connectLazily("ftp://a"), /must be https/);
});

test("each of several addresses is checked", () => {
  assert.equal(Client.connectLazily("https://a, https://b:7001").url, "https://a, https://b:7001");
  assert.throws(
    () => Client.connectLazily("https://a,http://example.org"),
    /http:\/\/example.org would send .*unencrypted.*`allow_plaintext`.*BBQ_ALLOW_PLAINTEXT=true/,
  );
  assert.throws(() => Client.connectLazily("https://a,"), /must be https/);
});

test("a string that is no URL is the path of a profile", () => {
  assert.equal(Client.connectLazily(writeProfile('url = "https://a"\n')).url, "https://a");
  assert.throws(() => Client.connectLazily("localhost:6789"), /must be https/);
});

test("PEM text in BBQ_CA_FILE is refused, and not quoted", (context) => {
  const environment = process.env;
  context.after(() => void (process.env = environment));
  process.env = { BBQ_URL: "https://a", BBQ_CA_FILE: "-----BEGIN CERTIFICATE-----\nsecret" };
  assert.throws(() => findProfile(), { message: /^BBQ_CA_FILE: expected a path(?![^]*secret)/ });
});

test("the transport and discovery come from the profile or from variables", (context) => {
  const environment = process.env;
  context.after(() => void (process.env = environment));
  const BBQ_PROFILE = writeProfile('url = "https://a"\ntransport = "http3"\ndiscovery = true\n');
  process.env = { BBQ_PROFILE };
  assert.deepEqual(findProfile(), { url: "https://a", transport: "http3", discovery: true });
  process.env = { BBQ_PROFILE, BBQ_TRANSPORT: "http2", BBQ_DISCOVERY: "false" };
  assert.deepEqual(findProfile(), { url: "https://a", transport: "http2", discovery: false });
  process.env = { BBQ_PROFILE, BBQ_TRANSPORT: "quic" };
  assert.throws(() => findProfile(), /BBQ_TRANSPORT is `quic`/);
});

test("the variable or else the profile allows plaintext", (context) => {
  const environment = process.env;
  context.after(() => void (process.env = environment));
  const BBQ_URL = "http://bbq:6788,http://[2001:db8::1]:6788";
  const BBQ_PROFILE = writeProfile('url = "https://a"\nallow_plaintext = true\n');
  process.env = { BBQ_URL, BBQ_ALLOW_PLAINTEXT: "true", BBQ_CA_FILE: "/nowhere/ca.pem" };
  assert.deepEqual(findProfile(), { url: BBQ_URL, allowPlaintext: true });
  process.env = { BBQ_URL, BBQ_PROFILE };
  assert.deepEqual(findProfile(), { url: BBQ_URL, allowPlaintext: true });
  process.env = { BBQ_URL, BBQ_PROFILE, BBQ_ALLOW_PLAINTEXT: "false" };
  assert.throws(() => findProfile(), /BBQ_URL: .*unencrypted/);
  process.env = { BBQ_URL, BBQ_ALLOW_PLAINTEXT: "yes" };
  assert.throws(() => findProfile(), /BBQ_ALLOW_PLAINTEXT is `yes`/);
});

test("a secret in the wrong place is not echoed", () => {
  const hides = (text: RegExp) => (error: unknown) => text.test(`${error}`) && !/AAAA/.test(inspect(error));
  for (const tokenFile of [`bbq_0123_${"A".repeat(43)}`, `eyJ${"A".repeat(300)}.e30.c2ln`])
    assert.throws(() => Client.connectLazily({ url: "https://a", tokenFile }), hides(/or BBQ_TOKEN$/));
  for (const url of ["https://user:AAAA@a", "https://user:AAAA,1@a"])
    assert.throws(() => Client.connectLazily(url), hides(/cannot carry credentials/));
});

test("the byte order mark of a token file is ignored", () => {
  assert.equal(readToken(writeProfile("\uFEFFsecret\r\n")), "secret");
});
