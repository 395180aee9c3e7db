// Connection profiles: the server's address and the client's credentials.
//
// This module finds a profile, from `client.toml` and the environment, and parses it.
//
// Invariant: an error names the file or variable at fault, and never quotes a token.

import { existsSync } from "node:fs";
import { homedir } from "node:os";
import { dirname, resolve } from "node:path";
import { parse } from "smol-toml";

import { parseAddresses, usesTls } from "./address.js";
import { checkToken, isPem, readCertificates, readToken } from "./credentials.js";
import { BbqError, rootMessage } from "./error.js";
import { readText } from "./text-file.js";

/** The default profile path: the file that `bbq serve` writes into its data directory. */
export const PROFILE_PATH = "bbq-data/client.toml";

/** The environment variable that names a profile file. */
export const PROFILE_VARIABLE = "BBQ_PROFILE";

const TRANSPORTS = ["auto", "http2", "http3"] as const;
const TWO_TOKENS = "the profile has both `token` and `token_file`; remove one";

/** How to reach a server. Certificates and keys are inline PEM or file paths. */
export interface Profile {
  /**
   * `https://host:port` for TLS, or without TLS `http://127.0.0.1:port` or `unix:/path`. The port defaults
   * to 6789. For a cluster, separate the nodes' URLs with commas. `http://` with any other host requires
   * `allowPlaintext`.
   */
  url: string;
  /** The CA that signed the server's certificate. Default: the CAs built into Node.js. */
  ca?: string;
  /** Sent with each call as `authorization: Bearer`. */
  token?: string;
  /** A file with the token, instead of `token`. All files may be replaced while a client runs. */
  tokenFile?: string;
  /** The client's certificate chain, for mutual TLS. Requires `clientKey`. */
  clientCertificate?: string;
  /** The key of `clientCertificate`. */
  clientKey?: string;
  /** This client speaks only HTTP/2, so `auto` means `http2` and `http3` is an error. */
  transport?: "auto" | "http2" | "http3";
  /** Whether to dial the other nodes that a cluster names too. Default: false, so only `url` is dialled. */
  discovery?: boolean;
  /**
   * Whether `url` may be `http://` with a host other than loopback. Default: false. The token and the
   * messages then leave the process unencrypted, so set it only if a sidecar of a service mesh encrypts the
   * traffic. `https://` URLs and discovered nodes always use TLS.
   */
  allowPlaintext?: boolean;
}

const KEYS: Record<string, keyof Profile> = {
  url: "url",
  ca: "ca",
  token: "token",
  token_file: "tokenFile",
  client_certificate: "clientCertificate",
  client_key: "clientKey",
  transport: "transport",
  discovery: "discovery",
  allow_plaintext: "allowPlaintext",
};
const BOOLEAN_KEYS: (keyof Profile)[] = ["discovery", "allowPlaintext"];
const FILE_KEYS: (keyof Profile)[] = ["ca", "tokenFile", "clientCertificate", "clientKey"];

/** Reads a profile from a TOML file. Paths in it are relative to the file. Throws PROFILE if invalid. */
export function loadProfile(path: string): Profile {
  const invalid = (problem: string) => new BbqError("PROFILE", `${path}: ${problem}`);
  let table: Record<string, unknown>;
  try {
    table = parse(readText(path));
  } catch (error) {
    throw invalid(
      `${(error as Error).message.split("\n")[0]}; \`bbq serve\` writes a profile into its data directory`,
    );
  }
  const profile: Record<string, unknown> = {};
  for (const [key, value] of Object.entries(table)) {
    const name = KEYS[key];
    if (name === undefined) throw invalid(`unknown key \`${key}\``);
    const type = BOOLEAN_KEYS.includes(name) ? "boolean" : "string";
    if (typeof value !== type) throw invalid(`\`${key}\` must be a ${type}`);
    const isFile = typeof value === "string" && FILE_KEYS.includes(name) && !isPem(value);
    profile[name] = isFile ? resolve(dirname(path), expandHome(value)) : value;
  }
  if (profile["url"] === undefined) throw invalid("`url` is missing");
  if ("token" in profile && "tokenFile" in profile) throw invalid(TWO_TOKENS);
  return profile as unknown as Profile;
}

/**
 * Finds the profile of this program. Throws PROFILE if there is none, or if it or a variable is invalid.
 *
 * The base is the file at `path`, else the one in `BBQ_PROFILE`, else nothing if `BBQ_URL` is set, else
 * `./bbq-data/client.toml`. `BBQ_URL`, `BBQ_CA_FILE`, `BBQ_TRANSPORT`, `BBQ_DISCOVERY`,
 * `BBQ_ALLOW_PLAINTEXT`, and `BBQ_TOKEN` or `BBQ_TOKEN_FILE` then replace those fields. With a `path`, only
 * `BBQ_TOKEN_FILE` does. An empty variable counts as unset. `BBQ_CA_FILE` is ignored unless a URL is
 * `https://`.
 */
export function findProfile(path?: string): Profile {
  const override = (name: string) => (path === undefined ? variable(name) : undefined);
  const [url, ca, token] = [override("BBQ_URL"), override("BBQ_CA_FILE"), override("BBQ_TOKEN")];
  const tokenFile = variable("BBQ_TOKEN_FILE");
  if (token !== undefined && tokenFile !== undefined)
    throw new BbqError("PROFILE", "both BBQ_TOKEN and BBQ_TOKEN_FILE are set; unset one");
  const profile = baseProfile(path, url);
  const allowPlaintext = override("BBQ_ALLOW_PLAINTEXT");
  if (allowPlaintext !== undefined) profile.allowPlaintext = parseFlag("BBQ_ALLOW_PLAINTEXT", allowPlaintext);
  if (url !== undefined) {
    profile.url = url;
    naming("BBQ_URL", () => parseAddresses(profile));
  }
  if (ca !== undefined && usesTls(profile.url)) {
    if (isPem(ca))
      throw new BbqError("PROFILE", "BBQ_CA_FILE: expected a path, got PEM text; write it to a file");
    profile.ca = resolve(expandHome(ca));
    naming("BBQ_CA_FILE", () => readCertificates({ ca: resolve(expandHome(ca)) }));
  }
  if (token !== undefined) {
    naming("BBQ_TOKEN", () => checkToken(token));
    delete profile.tokenFile;
    profile.token = token;
  }
  if (tokenFile !== undefined) {
    naming("BBQ_TOKEN_FILE", () => readToken(expandHome(tokenFile)));
    delete profile.token;
    profile.tokenFile = resolve(expandHome(tokenFile));
  }
  const transport = override("BBQ_TRANSPORT");
  if (transport !== undefined) profile.transport = oneOf("BBQ_TRANSPORT", transport, TRANSPORTS);
  const discovery = override("BBQ_DISCOVERY");
  if (discovery !== undefined) profile.discovery = parseFlag("BBQ_DISCOVERY", discovery);
  return profile;
}

/** The profile for a URL or a path. `host:port` counts as a URL, so that the error asks for the scheme. */
export function profileFor(urlOrPath: string): Profile {
  return /:\/\/|^\s*unix:|:\d+$/.test(urlOrPath) ? { url: urlOrPath } : findProfile(urlOrPath);
}

/** The default file is not read with `BBQ_URL`, so that its admin token never goes to another server. */
function baseProfile(path: string | undefined, url: string | undefined): Profile {
  if (path !== undefined) return loadProfile(path);
  const named = variable(PROFILE_VARIABLE);
  if (named !== undefined) return naming(PROFILE_VARIABLE, () => loadProfile(expandHome(named)));
  if (url !== undefined) return { url };
  if (existsSync(PROFILE_PATH)) return loadProfile(PROFILE_PATH);
  const remedy = `start a server here with \`bbq serve\`, or set BBQ_URL or ${PROFILE_VARIABLE}`;
  throw new BbqError("PROFILE", `there is no profile at ./${PROFILE_PATH}; ${remedy}`);
}

/** Replaces a leading `~`, which no shell has expanded in a profile or in a file of variables. */
function expandHome(path: string): string {
  return path.startsWith("~/") ? homedir() + path.slice(1) : path;
}

function variable(name: string): string | undefined {
  return process.env[name]?.trim() || undefined;
}

function oneOf<T extends string>(name: string, value: string, choices: readonly T[]): T {
  if (choices.includes(value as T)) return value as T;
  throw new BbqError("PROFILE", `${name} is \`${value}\`; it must be one of ${choices.join(", ")}`);
}

function parseFlag(name: string, value: string): boolean {
  return oneOf(name, value, ["true", "false"]) === "true";
}

/** Adds the name of a variable or key to the error of `use`. */
function naming<T>(name: string, use: () => T): T {
  try {
    return use();
  } catch (error) {
    throw new BbqError("PROFILE", `${name}: ${rootMessage(error)}`);
  }
}

/** Throws PROFILE unless this client can use the profile's settings together. */
export function checkProfile(profile: Profile): void {
  const invalid = (problem: string) => new BbqError("PROFILE", `the profile for ${profile.url}: ${problem}`);
  if (oneOf("`transport`", profile.transport ?? "auto", TRANSPORTS) === "http3")
    throw invalid('Node.js has no HTTP/3; set `transport` or BBQ_TRANSPORT to "auto" or "http2"');
  if ((profile.clientCertificate === undefined) !== (profile.clientKey === undefined))
    throw invalid("it needs both `client_certificate` and `client_key`, or neither");
  if (profile.token !== undefined && profile.tokenFile !== undefined) throw invalid(TWO_TOKENS);
  if (profile.token) naming("`token`", () => checkToken(profile.token ?? ""));
}
