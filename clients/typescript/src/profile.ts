// Connection profiles: the server's address and the client's credentials.
//
// This module finds and parses `client.toml`, and reloads the token and certificates when they are rotated.
//
// Invariant: an unusable file is an error at startup. Later, the client keeps the last valid content.

import { createPrivateKey, X509Certificate } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { dirname, resolve } from "node:path";
import { createSecureContext, type SecureContext } from "node:tls";
import { parse } from "smol-toml";

import { BbqError, rootMessage } from "./error.js";

/** The default profile path: the file that `bbq serve` writes into its data directory. */
export const PROFILE_PATH = "bbq-data/client.toml";

/** The environment variable that names a profile file. */
export const PROFILE_VARIABLE = "BBQ_PROFILE";

const TWO_TOKENS = "the profile has both `token` and `token_file`; remove one";

/** How to reach a server. Certificates and keys are inline PEM or file paths. */
export interface Profile {
  /**
   * `https://host:port` for TLS, or without TLS `http://127.0.0.1:port` or `unix:/path`. The port defaults
   * to 6789. For a cluster, separate the nodes' URLs with commas.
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
}

const KEYS: Record<string, keyof Profile> = {
  url: "url",
  ca: "ca",
  token: "token",
  token_file: "tokenFile",
  client_certificate: "clientCertificate",
  client_key: "clientKey",
  transport: "transport",
};

/** Reads a profile from a TOML file. Paths in it are relative to the file. Throws PROFILE if invalid. */
export function loadProfile(path: string): Profile {
  const invalid = (problem: string) => new BbqError("PROFILE", `${path}: ${problem}`);
  let table: Record<string, unknown>;
  try {
    table = parse(readFileSync(path, "utf8"));
  } catch (error) {
    throw invalid(
      `${(error as Error).message.split("\n")[0]}; \`bbq serve\` writes a profile into its data directory`,
    );
  }
  const profile: Record<string, string> = {};
  for (const [key, value] of Object.entries(table)) {
    const name = KEYS[key];
    if (name === undefined) throw invalid(`unknown key \`${key}\``);
    if (typeof value !== "string") throw invalid(`\`${key}\` must be a string`);
    const isFile =
      name !== "url" && name !== "token" && name !== "transport" && !value.includes("-----BEGIN");
    profile[name] = isFile ? resolve(dirname(path), value) : value;
  }
  if (profile["url"] === undefined) throw invalid("`url` is missing");
  if ("token" in profile && "tokenFile" in profile) throw invalid(TWO_TOKENS);
  return profile as unknown as Profile;
}

/**
 * Finds the profile of this program. Throws PROFILE if there is none, or if it or a variable is invalid.
 *
 * The base is the file at `path`, else the one in `BBQ_PROFILE`, else nothing if `BBQ_URL` is set, else
 * `./bbq-data/client.toml`. `BBQ_URL`, `BBQ_CA_FILE`, and `BBQ_TOKEN` or `BBQ_TOKEN_FILE` then replace those
 * fields. With a `path`, only `BBQ_TOKEN_FILE` does. An empty variable counts as unset.
 */
export function findProfile(path?: string): Profile {
  const override = (name: string) => (path === undefined ? variable(name) : undefined);
  const [url, ca, token] = [override("BBQ_URL"), override("BBQ_CA_FILE"), override("BBQ_TOKEN")];
  const tokenFile = variable("BBQ_TOKEN_FILE");
  if (token !== undefined && tokenFile !== undefined)
    throw new BbqError("PROFILE", "both BBQ_TOKEN and BBQ_TOKEN_FILE are set; unset one");
  const profile = baseProfile(path, url);
  if (url !== undefined) {
    profile.url = url;
  }
  if (ca !== undefined) {
    profile.ca = resolve(ca);
    naming("BBQ_CA_FILE", () => readCertificates({ url: profile.url, ca: resolve(ca) }));
  }
  if (token !== undefined) {
    naming("BBQ_TOKEN", () => checkToken(token));
    delete profile.tokenFile;
    profile.token = token;
  }
  if (tokenFile !== undefined) {
    delete profile.token;
    profile.tokenFile = resolve(tokenFile);
  }
  return profile;
}

/** The default file is not read with `BBQ_URL`, so that its admin token never goes to another server. */
function baseProfile(path: string | undefined, url: string | undefined): Profile {
  if (path !== undefined) return loadProfile(path);
  const named = variable(PROFILE_VARIABLE);
  if (named !== undefined) return naming(PROFILE_VARIABLE, () => loadProfile(named));
  if (url !== undefined) return { url };
  if (existsSync(PROFILE_PATH)) return loadProfile(PROFILE_PATH);
  const remedy = `start a server here with \`bbq serve\`, or set BBQ_URL or ${PROFILE_VARIABLE}`;
  throw new BbqError("PROFILE", `there is no profile at ./${PROFILE_PATH}; ${remedy}`);
}

function variable(name: string): string | undefined {
  return process.env[name]?.trim() || undefined;
}

/** Adds the variable's name to the error of `use`. */
function naming<T>(name: string, use: () => T): T {
  try {
    return use();
  } catch (error) {
    throw new BbqError("PROFILE", `${name}: ${rootMessage(error)}`);
  }
}

function checkToken(token: string): void {
  if (/^[!-~]+$/.test(token)) return;
  throw new BbqError("PROFILE", "the token is empty, or has characters other than printable ASCII");
}

/** Returns inline PEM, or reads it from the path in `value`. */
function pem(value: string): string {
  if (value.includes("-----BEGIN")) return value;
  try {
    return readFileSync(value, "utf8");
  } catch (error) {
    throw new BbqError(
      "PROFILE",
      `cannot read a certificate or key of the profile: ${(error as Error).message}`,
    );
  }
}

/** How long a token is cached before its file is read again. */
const TOKEN_AGE_MAX_MS = 1_000;

/** Returns a function that yields the current token. */
export function tokenSource({ token, tokenFile }: Profile): () => string | undefined {
  if (tokenFile === undefined) return () => token;
  if (token !== undefined) throw new BbqError("PROFILE", TWO_TOKENS);
  return cached(() => readToken(tokenFile), TOKEN_AGE_MAX_MS);
}

/** Yields the current certificates, for a new connection. */
export type Certificates = () => SecureContext | undefined;

export function certificateSource(profile: Profile): Certificates {
  return /https:/i.test(profile.url) ? cached(() => readCertificates(profile), 0) : () => undefined;
}

/** Caches `read` for `ageMaxMs`. The first read may throw; after that a failure keeps the last value. */
function cached<T>(read: () => T, ageMaxMs: number): () => T {
  let value = read();
  let readAt = performance.now();
  return () => {
    if (performance.now() - readAt < ageMaxMs) return value;
    readAt = performance.now();
    try {
      value = read();
    } catch {
      // A rotation may be half done.
    }
    return value;
  };
}

function readToken(path: string): string {
  try {
    const token = readFileSync(path, "utf8").trim();
    if (!/^[!-~]+$/.test(token)) throw new Error("it is empty, or has characters other than printable ASCII");
    return token;
  } catch (error) {
    throw new BbqError("PROFILE", `cannot use the token file ${path}: ${rootMessage(error)}`);
  }
}

function readCertificates(profile: Profile): SecureContext {
  const [ca, cert, key] = [profile.ca, profile.clientCertificate, profile.clientKey].map(
    (value) => value && pem(value),
  );
  try {
    // Node.js does not validate `ca`, and falls back to its built-in CAs if the file is empty.
    if (ca !== undefined) new X509Certificate(ca);
    if (
      cert !== undefined &&
      key !== undefined &&
      !new X509Certificate(cert).checkPrivateKey(createPrivateKey(key))
    ) {
      throw new Error("`client_key` is not the key of `client_certificate`");
    }
    return createSecureContext({ ca, cert, key });
  } catch (error) {
    throw new BbqError(
      "PROFILE",
      `a certificate or key of the profile cannot be used: ${rootMessage(error)}`,
    );
  }
}
