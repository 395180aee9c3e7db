// What can be done to messages: one, some, or all that match a filter. Each goes on until the server says that nothing is left.

import { caller } from "../caller.js";
import { call, stream } from "../server.js";

/** So many numbers go into one request. */
const portion = () => Math.min(1000, Number(caller.server.limits.batchItems));

export const isLimited = ({ state, attributes }) => Boolean(state) || Object.keys(attributes ?? {}).length > 0;

/**
 * `chosen` is `{ sequences }` or `{ filter }`; `progress(number)` hears how far it is.
 * @returns how many messages were changed
 */
export const deleteMessages = (queue, chosen, progress) =>
  goThrough("AdminService/DeleteMessages", "deleted", queue, chosen, progress);

export const promote = (queue, chosen, progress) =>
  goThrough("AdminService/PromoteMessages", "promoted", queue, chosen, progress);

/** Sends dead letters back to where they came from. */
export async function redrive(queue, { sequences, filter }, progress) {
  if (sequences) return inPortions(sequences, (some) => move({ queue, sequences: some }, progress));
  if (!isLimited(filter)) return move({ queue }, progress);
  // This call knows no filter, so those that match are looked up first.
  let [pageToken, sum] = ["", 0];
  do {
    const page = await call("AdminService/PeekMessages", { queue, ...filter, pageToken, pageSize: portion() });
    const found = (page.messages ?? []).map((message) => message.sequence);
    if (found.length) sum += await move({ queue, sequences: found }, (moved) => progress(sum + moved));
    pageToken = page.nextPageToken ?? "";
  } while (pageToken);
  return sum;
}

async function goThrough(method, counted, queue, { sequences, filter }, progress) {
  const change = async (request) => {
    const answer = await call(method, { queue, ...request });
    return [Number(answer[counted] ?? 0), answer.nextPageToken ?? ""];
  };
  if (sequences) return inPortions(sequences, async (some) => (await change({ sequences: some }))[0]);
  let [pageToken, sum, number] = ["", 0, 0];
  do {
    [number, pageToken] = await change({ filter, pageToken });
    sum += number;
    progress(sum);
  } while (pageToken);
  return sum;
}

async function inPortions(sequences, act) {
  let sum = 0;
  for (let from = 0; from < sequences.length; from += portion()) {
    sum += await act(sequences.slice(from, from + portion()));
  }
  return sum;
}

async function move(request, progress) {
  let moved = 0;
  for await (const answer of stream("AdminService/RedriveMessages", request, new AbortController().signal)) {
    moved = Number(answer.moved ?? 0);
    progress(moved);
  }
  return moved;
}
