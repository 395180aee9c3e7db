// A client's token and certificates, which may be renewed in their files while it runs.
//
// Invariants:
// - An unusable file is an error at startup. Later, the client keeps the last valid content.
// - A refused credential that comes from a file is waited for, because its renewal may be late. The exception
//   is a token that the server has never accepted, which is more likely wrong than late.

import { createPrivateKey, type KeyObject, X509Certificate } from "node:crypto";
import { existsSync } from "node:fs";
import { createSecureContext, type SecureContext } from "node:tls";

import { usesTls } from "./address.js";
import { BbqError, CLIENT_CERTIFICATE_REFUSED, rootMessage } from "./error.js";
import type { Logger } from "./telemetry.js";
import { readText } from "./text-file.js";
import { now } from "./time.js";

/** How long a token is cached before its file is read again. */
const TOKEN_AGE_MAX_MS = 1_000;
/** The minimum time between two warnings about a refused credential. */
const WARNING_INTERVAL_MS = 30_000;
/** Matches a token of the server, or a JWT. */
const TOKEN_PATTERN = /bbq_[\w-]{40}|eyJ[\w.-]{20}/;
const CERTIFICATE = /-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----/g;
const ENCRYPTED_KEY = /BEGIN ENCRYPTED PRIVATE KEY|Proc-Type: 4,ENCRYPTED/;
const RSA_BITS_MIN = 2048;

/** The fields of a profile that hold credentials. */
interface Sources {
  ca?: string;
  token?: string;
  tokenFile?: string;
  clientCertificate?: string;
  clientKey?: string;
}

export class Credentials {
  readonly #token: Cached<string | undefined>;
  readonly #certificates: Cached<SecureContext | undefined>;
  readonly #tokenFile: string | undefined;
  readonly #certificateFile: string | undefined;
  /** The file of the credential that authenticates calls, if it has one. */
  readonly #identityFile: string | undefined;
  #wasAccepted = false;
  #warnedAt = -Infinity;

  /** Throws PROFILE if a file is unusable. */
  constructor(
    sources: Sources & { url: string },
    private readonly logger: Logger,
  ) {
    const { token, tokenFile, clientCertificate } = sources;
    const readSecure = () => (usesTls(sources.url) ? readCertificates(sources) : undefined);
    this.#token = new Cached(() => (tokenFile === undefined ? token : readToken(tokenFile)));
    this.#certificates = new Cached(readSecure);
    this.#tokenFile = tokenFile;
    this.#certificateFile = clientCertificate && !isPem(clientCertificate) ? clientCertificate : undefined;
    this.#identityFile = token === undefined ? (tokenFile ?? this.#certificateFile) : undefined;
  }

  token(): string | undefined {
    return this.#token.get(TOKEN_AGE_MAX_MS);
  }

  /** The current certificates, for a new connection. */
  secureContext(): SecureContext | undefined {
    return this.#certificates.get(0);
  }

  /** Whether a renewal takes effect only on a new connection. */
  get isBoundToConnection(): boolean {
    return this.#tokenFile === undefined;
  }

  /** Records that the server has authenticated a call. */
  accepted(): void {
    this.#wasAccepted = true;
  }

  /** Returns `error`, marked as transient and logged if a renewed file would cure it. */
  review(error: BbqError): BbqError {
    if (error.reason !== undefined && ["NOT_FOUND", "PERMISSION_DENIED"].includes(error.code))
      this.accepted();
    let file: string | undefined;
    if (error.reason === CLIENT_CERTIFICATE_REFUSED) file = this.#certificateFile;
    else if (error.code === "UNAUTHENTICATED" && this.#wasAccepted) file = this.#identityFile;
    if (file === undefined || error.awaitsCredential) return error;
    this.#token.expire();
    if (now() - this.#warnedAt >= WARNING_INTERVAL_MS) {
      this.#warnedAt = now();
      this.logger.error(`waiting for ${file} to be renewed: ${error.message}`);
    }
    return error.with({ awaitsCredential: true });
  }
}

/** The result of `read`. The first read may throw; after that a failure keeps the last value. */
class Cached<T> {
  #value: T;
  #readAt = now();

  constructor(private readonly read: () => T) {
    this.#value = read();
  }

  get(ageMaxMs: number): T {
    if (now() - this.#readAt < ageMaxMs) return this.#value;
    this.#readAt = now();
    try {
      this.#value = this.read();
    } catch {
      // A rotation may be half done.
    }
    return this.#value;
  }

  expire(): void {
    this.#readAt = -Infinity;
  }
}

/** Whether a profile's value is inline PEM rather than a path. */
export function isPem(value: string): boolean {
  return value.includes("-----BEGIN");
}

/** Returns inline PEM, or reads it from the path in `value`. */
function pem(value: string): string {
  if (isPem(value)) return value;
  try {
    // A file that was joined from several can have a byte order mark before each section.
    return readText(value).replaceAll("\uFEFF", "");
  } catch (error) {
    throw new BbqError(
      "PROFILE",
      `cannot read a certificate or key of the profile: ${(error as Error).message}`,
    );
  }
}

export function checkToken(token: string): void {
  if (/^[!-~]+$/.test(token)) return;
  throw new BbqError("PROFILE", "the token is empty, or has characters other than printable ASCII");
}

export function readToken(path: string): string {
  try {
    const token = readText(path).trim();
    checkToken(token);
    return token;
  } catch (error) {
    if (TOKEN_PATTERN.test(path) && !existsSync(path)) {
      const problem = "the token file does not exist, and its name looks like a token";
      throw new BbqError("PROFILE", `${problem}; use \`token\` or BBQ_TOKEN`);
    }
    throw new BbqError("PROFILE", `cannot use the token file ${path}: ${rootMessage(error)}`);
  }
}

export function readCertificates(profile: Sources): SecureContext {
  const [authorities, chain, key] = [profile.ca, profile.clientCertificate, profile.clientKey].map(
    (value) => value && pem(value),
  );
  try {
    const ca = authorities === undefined ? undefined : certificates(authorities, "ca");
    const cert = chain === undefined ? undefined : certificates(chain, "client_certificate");
    if (cert !== undefined && key !== undefined) checkClientKey(key, new X509Certificate(cert));
    // Without the last option, OpenSSL trusts an issuing CA only together with its root.
    return createSecureContext({ ca, cert, key, allowPartialTrustChain: ca !== undefined });
  } catch (error) {
    throw new BbqError(
      "PROFILE",
      `a certificate or key of the profile cannot be used: ${rootMessage(error)}`,
    );
  }
}

/** The certificates of a PEM text, without the keys and comments around them. */
function certificates(text: string, field: string): string {
  const blocks = text.match(CERTIFICATE);
  // Node.js does not validate `ca`, and falls back to its built-in CAs if the text is empty.
  if (blocks === null) throw new Error(`\`${field}\` contains no certificate`);
  return blocks.map((block) => new X509Certificate(block).toString()).join("");
}

function checkClientKey(key: string, certificate: X509Certificate): void {
  if (ENCRYPTED_KEY.test(key))
    throw new Error("`client_key` is encrypted; decrypt it with `openssl pkey -in KEY -out NEW_KEY`");
  // TLS would leave out a certificate with another kind of key, and the server would miss a token.
  if (!isVerifiable(certificate.publicKey)) {
    throw new Error(
      "`client_key` must be ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to 4096 bits; get a certificate " +
        "for a new key from `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NEW_KEY`",
    );
  }
  if (!certificate.checkPrivateKey(createPrivateKey(key)))
    throw new Error("`client_key` is not the key of `client_certificate`");
}

/** Whether the server can verify the signatures of this key. */
function isVerifiable({ asymmetricKeyType: type, asymmetricKeyDetails: details }: KeyObject): boolean {
  if (type === "rsa") return (details?.modulusLength ?? 0) >= RSA_BITS_MIN;
  return type === "ed25519" || ["prime256v1", "secp384r1"].includes(details?.namedCurve ?? "");
}
