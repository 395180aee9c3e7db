// The addresses of servers, parsed from their URLs.
//
// Invariant: an address without TLS is on this machine, unless the profile allows plaintext.

import { BbqError } from "./error.js";

const DEFAULT_PORT = "6789";
const LOOPBACK_HOST = /^(localhost|127\.\d+\.\d+\.\d+|::1)$/;

/** One validated URL of a profile, or of a cluster's node. */
export interface Address {
  /** As it was written. */
  url: string;
  /** The `:authority` of requests: `host:port`, with brackets around an IPv6 literal. */
  authority: string;
  isSecure: boolean;
  /** Where to connect. An IPv6 literal has no brackets here. */
  socket: { host: string; port: number } | { path: string };
}

/** Parses a profile's comma-separated URLs. Throws PROFILE if one is unusable. */
export function parseAddresses(profile: { url: string; allowPlaintext?: boolean }): Address[] {
  const urls = profile.url.split(",").map((url) => url.trim());
  // First, because a password may contain a comma.
  for (const url of urls) refuseCredentials(url);
  const addresses = urls.map(parseAddress);
  if (profile.allowPlaintext !== true) {
    for (const address of addresses) refuseRemotePlaintext(address);
  }
  return addresses;
}

/** Whether any of the comma-separated URLs is `https://`. Otherwise the certificates are not read. */
export function usesTls(urls: string): boolean {
  return urls.split(",").some((url) => URL.canParse(url) && new URL(url).protocol === "https:");
}

/** Parses one URL. Throws PROFILE if it is unusable. */
export function parseAddress(url: string): Address {
  const invalid = (problem: string) => new BbqError("PROFILE", `the profile for ${url}: ${problem}`);
  if (url.startsWith("unix:")) {
    const path = url.replace(/^unix:(\/\/)?/, "");
    return { url, authority: "localhost", isSecure: false, socket: { path } };
  }
  refuseCredentials(url);
  const parsed = URL.canParse(url) ? new URL(url) : undefined;
  if (parsed === undefined || !["https:", "http:"].includes(parsed.protocol))
    throw invalid("`url` must be https://host:port, http://127.0.0.1:port or unix:/path");
  const isSecure = parsed.protocol === "https:";
  // `URL` drops an explicit 80 or 443, which must not turn into the default.
  const port = parsed.port || (/:(80|443)\/?$/.exec(url)?.[1] ?? DEFAULT_PORT);
  const socket = { host: parsed.hostname.replace(/^\[|\]$/g, ""), port: Number(port) };
  return { url, authority: `${parsed.hostname}:${port}`, isSecure, socket };
}

function refuseRemotePlaintext({ url, isSecure, socket }: Address): void {
  if (isSecure || "path" in socket || LOOPBACK_HOST.test(socket.host)) return;
  throw new BbqError(
    "PROFILE",
    `${url} would send the token and messages unencrypted; use https, or, if a sidecar of a service mesh ` +
      "encrypts the traffic, set `allow_plaintext` in the profile or BBQ_ALLOW_PLAINTEXT=true",
  );
}

/** The error does not quote the URL, because it may hold a secret. */
function refuseCredentials(url: string): void {
  if (url.includes("@") && !url.startsWith("unix:"))
    throw new BbqError("PROFILE", "a URL cannot carry credentials; set a token instead");
}
