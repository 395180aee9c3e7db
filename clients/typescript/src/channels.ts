// The gRPC channel that gets a client's calls, and the choice of its address.
//
// Invariants:
// - There is one channel at a time. Calls that are running on an earlier one may finish.
// - A channel that fails to connect is closed. The next one reads the certificates and resolves the name
//   again, and grpc-js's own reconnect backoff never applies.
// - Only the profile's addresses are dialled, unless it asks for discovery.

import * as grpc from "@grpc/grpc-js";
import { X509Certificate } from "node:crypto";
import { connect as connectPlainly, isIP } from "node:net";
import { checkServerIdentity, connect as connectSecurely, type PeerCertificate } from "node:tls";

import { type Address, parseAddress, parseAddresses } from "./address.js";
import type { Credentials } from "./credentials.js";
import { BbqError, CLIENT_CERTIFICATE_REFUSED, closed, type ErrorDetails, rootMessage } from "./error.js";
import type { Profile } from "./profile.js";
import { now } from "./time.js";

/** From the first packet to the server's SETTINGS. grpc-js has no such limit. */
const HANDSHAKE_TIMEOUT_MS = 5_000;
/** How long all callers share a failure to connect, so that many of them cause no more attempts than one. */
const FAILURE_SHARED_MS = 100;
/** The response header that lists a cluster's nodes, as comma-separated host:port. */
const NODES_HEADER = "bbq-nodes";
/** The maximum number of addresses taken from that header. */
const DISCOVERED_MAX = 16;
/** The TLS alerts with which a server refuses a client's certificate, as Node's error codes. */
const CLIENT_CERTIFICATE_ALERT = /ALERT_.*(CERTIFICATE|UNKNOWN_CA|ACCESS_DENIED|DECRYPT_ERROR)/;

const OPTIONS: grpc.ChannelOptions = {
  // Together they notice a silent connection within 10 s.
  "grpc.keepalive_time_ms": 4_000,
  "grpc.keepalive_timeout_ms": 5_000,
  // Below the time after which NATs and load balancers forget an idle connection.
  "grpc.client_idle_timeout_ms": 180_000,
  // With the global pool, a new channel could get the connection that was just given up.
  "grpc.use_local_subchannel_pool": 1,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_channelz": 0,
  "grpc.service_config_disable_resolution": 1,
  // The server's responses stay below 4 MiB unless a single message is larger.
  "grpc.max_receive_message_length": 64 * 1024 * 1024,
  // The default of 64 KiB would limit a link with 100 ms round trips to 640 KiB/s.
  "grpc-node.flow_control_window": 8 * 1024 * 1024,
};

export interface Channel {
  readonly address: Address;
  readonly client: grpc.Client;
}

export class Channels {
  readonly #configured: Address[];
  /** The configured addresses, followed by the discovered ones. */
  #addresses: Address[];
  /** The position in `#addresses` of the current channel, or else of the next one. */
  #index = 0;
  #current: Channel | undefined;
  #connecting: Promise<Channel> | undefined;
  #failure: { error: BbqError; at: number } | undefined;
  readonly #discovers: boolean;
  #nodesHeader = "";
  #isClosed = false;

  constructor(
    profile: Profile,
    private readonly credentials: Credentials,
  ) {
    this.#addresses = this.#configured = parseAddresses(profile);
    // Without TLS, nothing would authenticate the other nodes.
    this.#discovers = profile.discovery === true && this.#configured[0]!.isSecure;
  }

  /** The current channel, if it is connected. */
  get ready(): Channel | undefined {
    const state = this.#current?.client.getChannel().getConnectivityState(false);
    return state === grpc.connectivityState.READY ? this.#current : undefined;
  }

  /** Why the latest attempt to connect failed, unless it succeeded. */
  get failure(): BbqError | undefined {
    return this.#failure?.error;
  }

  /** Tries each address once, until one connects. Concurrent callers share the attempts. */
  async connect(): Promise<Channel> {
    if (this.#failure !== undefined && now() - this.#failure.at < FAILURE_SHARED_MS)
      throw this.#failure.error;
    return (this.#connecting ??= this.#tryAddresses().finally(() => (this.#connecting = undefined)));
  }

  /** Leaves `channel` after a failed call, if there is another address to go to. */
  moveOn(channel: Channel): void {
    if (this.#addresses.length > 1) this.abandon(channel);
  }

  /** Leaves `channel`, so that the next call connects to the next address. */
  abandon(channel: Channel): void {
    if (channel !== this.#current) return;
    this.#current = undefined;
    this.#index += 1;
    channel.client.close();
  }

  /** Replaces the discovered addresses with those in the headers of a response. */
  discover(headers: grpc.Metadata): void {
    const header = this.#discovers ? headers.get(NODES_HEADER).join() : "";
    if (header === "" || header === this.#nodesHeader) return;
    this.#nodesHeader = header;
    const addresses = [...this.#configured];
    const indexOf = (address?: Address) => addresses.findIndex((one) => one.authority === address?.authority);
    for (const entry of header.split(",").slice(0, DISCOVERED_MAX)) {
      try {
        const address = parseAddress(`https://${entry.trim()}`);
        if (indexOf(address) < 0) addresses.push(address);
      } catch {
        // The other entries are still of use.
      }
    }
    this.#addresses = addresses;
    this.#index = Math.max(indexOf(this.#current?.address), 0);
  }

  close(): void {
    this.#isClosed = true;
    if (this.#current !== undefined) this.abandon(this.#current);
  }

  async #tryAddresses(): Promise<Channel> {
    let error: BbqError | undefined;
    for (let left = this.#addresses.length; left > 0 && !this.#isClosed; left--) {
      const channel = (this.#current ??= this.#open(this.#addresses[this.#index % this.#addresses.length]!));
      const outcome = await handshake(channel.client.getChannel());
      if (outcome === "ready") {
        this.#failure = undefined;
        return channel;
      }
      this.abandon(channel);
      if (this.#isClosed) break;
      const failure = outcome === "timeout" ? silent(channel.address) : await this.#diagnose(channel.address);
      // A certificate error says more than a refusal, because it proves that a server is there.
      if (error?.transport !== "misconfigured") error = failure;
      this.#failure = { error, at: -Infinity };
    }
    if (this.#isClosed) throw closed("client");
    this.#failure = { error: error!, at: now() };
    throw error;
  }

  #open(address: Address): Channel {
    const { socket, authority } = address;
    const target = grpcTarget(address);
    const options: grpc.ChannelOptions = { ...OPTIONS, "grpc.default_authority": authority };
    if ("path" in socket || !address.isSecure)
      return { address, client: new grpc.Client(target, grpc.credentials.createInsecure(), options) };
    // grpc-js would send an IP address as the server name, which RFC 6066 forbids and Node.js rejects.
    if (isIP(socket.host) !== 0) options["grpc.ssl_target_name_override"] = "ip-address.invalid";
    const secure = grpc.credentials.createFromSecureContext(this.credentials.secureContext()!, {
      checkServerIdentity: (_, certificate) => checkIdentity(socket.host, certificate),
    });
    return { address, client: new grpc.Client(target, secure, options) };
  }

  /** Finds out why a channel could not connect, by connecting once more. grpc-js tells only in prose. */
  #diagnose(address: Address): Promise<BbqError> {
    const target = address.socket;
    const secure =
      address.isSecure && "host" in target
        ? connectSecurely({
            ...target,
            ...(isIP(target.host) === 0 ? { servername: target.host } : {}),
            secureContext: this.credentials.secureContext(),
            ALPNProtocols: ["h2"],
            checkServerIdentity: (_, certificate) => checkIdentity(target.host, certificate),
          })
        : undefined;
    const socket = secure ?? connectPlainly(target);
    return new Promise<BbqError>((resolve) => {
      // In TLS 1.3 the server refuses a certificate after the client's handshake, so wait for the close.
      socket.once(secure ? "secureConnect" : "connect", () => socket.end()).resume();
      socket.setTimeout(HANDSHAKE_TIMEOUT_MS, () => resolve(silent(address)));
      socket.on("close", () => resolve(unreachable(address, "the HTTP/2 handshake failed")));
      socket.on("error", (cause: NodeJS.ErrnoException) => {
        const fail = (hint: string, details: ErrorDetails = {}) =>
          resolve(unreachable(address, `${rootMessage(cause) || cause.code}${hint}`, { ...details, cause }));
        const misconfigured = { transport: "misconfigured" } as const;
        if (secure?.authorizationError) {
          const remedy = "check BBQ_CA_FILE or the profile's `ca`";
          fail(`; it is for another host, or its CA is not trusted: ${remedy}`, misconfigured);
        } else if (CLIENT_CERTIFICATE_ALERT.test(cause.code ?? "")) {
          const details = { ...misconfigured, reason: CLIENT_CERTIFICATE_REFUSED };
          fail("; the server needs a valid `client_certificate`", details);
        } else if (cause.code === "ECONNREFUSED" || cause.code === "ENOENT") {
          fail("; is the server running? start it with `bbq serve`");
        } else fail("");
      });
    })
      .then((error) => this.credentials.review(error))
      .finally(() => socket.destroy());
  }
}

function grpcTarget({ socket, authority }: Address): string {
  if ("path" in socket) return `unix:${socket.path}`;
  const family = isIP(socket.host);
  // `dns:` takes IP addresses too, but then needs `setImmediate`, which a test's fake timers stop.
  return family === 0 ? `dns:${authority}` : `ipv${family}:${authority}`;
}

/** Connects a channel. Unlike `waitForReady`, it gives up at the first failure. */
async function handshake(channel: grpc.ChannelInterface): Promise<"ready" | "failed" | "timeout"> {
  const { IDLE, CONNECTING, READY } = grpc.connectivityState;
  const deadline = Date.now() + HANDSHAKE_TIMEOUT_MS;
  let state = channel.getConnectivityState(true);
  while (state === IDLE || state === CONNECTING) {
    const timeout = await new Promise((resolve) => channel.watchConnectivityState(state, deadline, resolve));
    if (timeout) return "timeout";
    // Asking a closed channel to connect would revive it.
    state = channel.getConnectivityState(false);
    if (state === IDLE) return "failed";
  }
  return state === READY ? "ready" : "failed";
}

function checkIdentity(host: string, certificate: PeerCertificate): Error | undefined {
  if (isIP(host) === 0) return checkServerIdentity(host, certificate);
  // The built-in check of some versions of Node.js takes an IPv6 literal for a name.
  if (new X509Certificate(certificate.raw).checkIP(host) !== undefined) return undefined;
  return new Error(`${host} is not among the names of the certificate (${certificate.subjectaltname})`);
}

function silent(address: Address): BbqError {
  const problem = `no response within ${HANDSHAKE_TIMEOUT_MS / 1_000} s; is the server running there?`;
  return unreachable(address, problem);
}

function unreachable({ url }: Address, problem: string, details: ErrorDetails = {}): BbqError {
  const message = `cannot reach ${url}: ${problem}`;
  return new BbqError("UNAVAILABLE", message, { transport: "down", unprocessed: true, ...details });
}
