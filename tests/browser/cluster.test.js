// The page of a cluster's node, while other nodes and then that node fail.

import test from "node:test";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { button, open, row } from "./browser.js";
import { token } from "./server.js";

async function freeAddress() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await server[Symbol.asyncDispose]();
  return `127.0.0.1:${port}`;
}

/** Starts three nodes. Each has a `start` that resolves to the address of its page, and a `kill`. */
async function createNodes(t) {
  const cwd = mkdtempSync(join(tmpdir(), "bbq-browser-"));
  writeFileSync(join(cwd, "secret"), randomBytes(32).toString("hex"), { mode: 0o600 });
  writeFileSync(join(cwd, "token"), token, { mode: 0o600 });
  const peers = [await freeAddress(), await freeAddress(), await freeAddress()];
  const settings = [
    `cluster.peers=[${peers}]`,
    "cluster.secret_file=secret",
    "auth.admin_token_file=token",
    "web.listen=127.0.0.1:0",
    "operations_listen=127.0.0.1:0",
  ].flatMap((setting) => ["--set", setting]);
  const nodes = peers.map((address, index) => {
    let child;
    return {
      async start() {
        const args = ["serve", "--listen", address, "--data-dir", `node-${index}`, ...settings];
        child = spawn(process.env.BBQ_BINARY, args, { cwd, env: {}, stdio: ["ignore", "pipe", "ignore"] });
        for await (const line of createInterface(child.stdout)) {
          const [, page] = /web page at (\S+)/.exec(line) ?? [];
          if (page) return page;
        }
        throw new Error(`node ${index} has ended`);
      },
      async kill() {
        if (child?.kill("SIGKILL")) await once(child, "exit");
      },
    };
  });
  t.after(async () => {
    for (const node of nodes) await node.kill();
    rmSync(cwd, { recursive: true });
  });
  return nodes;
}

test("the page says how many failures are tolerated, keeps its login without a quorum, and doubts a dead node", async (t) => {
  const nodes = await createNodes(t);
  const [at] = await Promise.all(nodes.map((node) => node.start()));
  const scenario = async (page) => {
    await page.getByLabel("Token").fill(token);
    await page.keyboard.press("Enter");
    await page.getByText("The cluster survives the failure of 1 node.").waitFor();
    await nodes[2].kill();
    await page.getByText("2 of 3 voters are healthy: the cluster cannot survive another failure.").waitFor();

    await nodes[1].kill();
    await page.locator(".error").waitFor();
    await page.reload();
    await page.getByRole("status").getByText("Trying again").waitFor();
    await nodes[1].start();
    await page.getByText("cannot survive another failure").waitFor();

    await nodes[0].kill();
    await button(page, "Try now").waitFor();
    for (const id of ["1", "2", "3"]) await row(page, id, "unknown");
  };
  await open("/cluster", scenario, { as: "", at });
});
