// The GarbageTruck client for Node.js. Durations are whole milliseconds. Unknown options are refused.
/// <reference types="node" />
import { EventEmitter } from "node:events";

/**
 * Start a client for `"host:port,host:port"`. Connecting itself happens with the first call. Without `endpoints` it
 * follows GARBAGETRUCK_ENDPOINTS and GARBAGETRUCK_NAMESPACE, or calls the cluster of `garbagetruck up`.
 */
export function connect(endpoints?: string | readonly string[], options?: ConnectOptions): Promise<Truck>;

export interface CallOptions {
  /** For all attempts of a call together. Default 5000. */
  timeoutMs?: number;
}

/** Credentials default to the command line's variables; `token: ""` and `tls: false` ignore those. */
export interface ConnectOptions extends CallOptions {
  namespace?: string;
  token?: string;
  /** Like the files of `tls`, it is read again while the client runs. If it is unusable, calls go without a token. */
  tokenFile?: string;
  /** Paths of PEM files. Without `authority`, those that Node.js trusts count. */
  tls?: boolean | { authority?: string; certificate?: string; key?: string };
}

/** A handler and its parameters, as in `{ handler: "file", path: "uploads/42" }`. */
export type Cleanup = { handler: string } & Record<string, string>;

export interface AcquireOptions extends CallOptions {
  /** One cleanup, or up to eight that run in this order. */
  cleanup?: Cleanup | readonly Cleanup[];
  /** Between the last lease and the cleanup. Default: the namespace's. */
  graceMs?: number;
  labels?: Record<string, string>;
  /** For readers: fail with RESOURCE_NOT_FOUND unless the cluster tracks exactly this name, or it was kept. */
  existing?: boolean;
  /** Take back the keeps of the cleanup's targets, so that they are cleaned after the last lease. Needs `cleanup`. */
  unkeep?: boolean;
  /** Repeating a call with the same id has one effect, and returns the same lease. */
  requestId?: string;
}

export interface SessionAcquireOptions extends AcquireOptions {
  /** Aborts the acquire, which rejects with the signal's reason. It does not stop a body that has begun. */
  signal?: AbortSignal;
}

export interface SessionOptions {
  /** Default: `user@host`, or a name that the grant allows. */
  holder?: string;
  /** Default 10000. */
  ttlMs?: number;
  /** Past the deadline it is `inDoubt`, not lost. After an expiry it goes on, and takes its resources back. */
  resume?: boolean;
}

export interface ReleaseOptions extends CallOptions {
  /** Make the resource permanent. It is not cleaned until an acquire with `unkeep`. */
  keepResource?: boolean;
}

export interface Truck extends AsyncDisposable {
  /** Open a session that renews itself. */
  session(options?: SessionOptions): Promise<Session>;
  /** Take a lease without a session. `renewed` announces that you will renew it, so that it is not a timer. */
  acquire(
    resource: string,
    options: AcquireOptions & { ttlMs: number; holder?: string; renewed?: boolean },
  ): Promise<Lease>;
  /** End the grace of an orphan. Holds, pauses, brakes and circuit breakers still count. */
  cleanupNow(resource: string, options: CallOptions & { reason: string; actor?: string }): Promise<void>;
  /** Close the open sessions, and disconnect. */
  close(): Promise<void>;
}

export interface Held {
  /** It may change with the session's events `restored` and `resumed`. */
  readonly id: string;
  readonly namespace: string;
  readonly holder: string;
  readonly ttlMs: number;
  /** What is left without another renewal, counted from when the acknowledged call was sent. 0 when it is over. */
  readonly remainingMs: number;
  /** Whether it ended without having been released or closed here. It is current during synchronous work, too. */
  readonly lost: boolean;
  /** Only with `resume`: its deadline has passed, and the cluster has not said yet whether it still holds. */
  readonly inDoubt: boolean;
  /** Aborted when it is lost. Its reason is the error that the event `lost` carries. */
  readonly signal: AbortSignal;
}

export interface Lease extends Held, EventEmitter<{ lost: [GarbageTruckError] }> {
  readonly resource: string;
  /** Higher than that of every earlier lease. Stamp what you create with it. It rises when `id` changes. */
  readonly fencingToken: number;
  readonly labels: Readonly<Record<string, string>>;
  /** Empty without a session. */
  readonly sessionId: string;
  /** If the lease created its resource: another one of nearly the same name, which it does not protect. */
  readonly similarResource: string;
  /** The resource, or one of its targets, was kept and will not be cleaned. That does not say that it exists. */
  readonly kept: boolean;
  /** A target contains something that was kept, so the resource will not be cleaned. */
  readonly containsKept: boolean;
  /** For a lease without a session. Returns `remainingMs`. */
  renew(options?: CallOptions): Promise<number>;
  /**
   * In a session, the heartbeat repeats a release that failed. With `keepResource`, the lease stays instead.
   * With `resume`, a keep waits for the end of an outage, unless you give `timeoutMs`.
   */
  release(options?: ReleaseOptions): Promise<void>;
}

/** `restored`: it goes on in a restored cluster. `resumed`: it had expired, and has taken back what was left. */
export type SessionEvents = { lost: [GarbageTruckError]; restored: []; resumed: [] };

/** It keeps the process alive while it is open. */
export interface Session extends Held, AsyncDisposable, EventEmitter<SessionEvents> {
  /** Those that are neither released nor lost. */
  readonly leases: Lease[];
  /**
   * Take a lease that lives as long as the session, or until it is released. If the call rejects, it leaves no lease,
   * unless you gave a `requestId` to repeat it with.
   */
  acquire(resource: string, options?: SessionAcquireOptions): Promise<Lease>;
  /** Hold a lease while `body` runs. `keepResource` applies only if it succeeds. Rejects if the lease was lost. */
  withLease<T>(
    resource: string,
    options: SessionAcquireOptions & ReleaseOptions,
    body: (lease: Lease) => T | PromiseLike<T>,
  ): Promise<T>;
  /** Release all its leases. Those of running bodies are lost, and then the cleanups wait for the rest of the TTL. */
  close(): Promise<void>;
}

export class GarbageTruckError extends Error {
  private constructor();
  /** "refused" and "unavailable" changed nothing. After "outcome-unknown" the call may have been applied. */
  readonly kind: "refused" | "unavailable" | "outcome-unknown" | "lost" | "server-fault";
  /** The API's reason, such as "LEASE_ENDED". Empty if there is none. */
  readonly reason: string;
  readonly metadata: Readonly<Record<string, string>>;
  /** When another attempt makes sense, if the cluster said so. */
  readonly retryAfterMs?: number;
}
