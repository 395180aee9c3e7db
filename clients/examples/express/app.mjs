// An Express application that publishes each order to the queue `orders`.
// It finds the server by BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE.

import { BbqError, Client, json } from "bbq-client";
import express from "express";

// One client serves all requests. Publishes that happen together share a call.
// While the server is unreachable, a request fails after 5 s instead of 30 s.
const client = (await Client.connect()).withDeadline(5_000);
const app = express();

app.get("/healthz", (_request, response) => response.sendStatus(200));

app.post("/orders", express.json(), async (request, response) => {
  const id = request.body?.id;
  if (!Number.isInteger(id)) return response.status(400).json({ error: "id must be an integer" });
  try {
    await client.publish("orders", json({ id }));
    response.sendStatus(202);
  } catch (error) {
    if (!(error instanceof BbqError)) throw error;
    console.error(`cannot publish: ${error.message}`);
    response.status(503).json({ error: "the order was not confirmed" });
  }
});

const server = app.listen(Number(process.env.PORT ?? 3000), "127.0.0.1", (error) => {
  if (error) throw error;
});

// Finish the running requests first, because they still need the client.
for (const signal of ["SIGTERM", "SIGINT"]) process.once(signal, () => server.close(() => client.close()));
