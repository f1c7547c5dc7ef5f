// The GarbageTruck client for Node.js. Durations are whole milliseconds. Unknown options are refused.
/// <reference types="node" />
import { EventEmitter } from "node:events";

/**
 * Start a client for `"host:port,host:port"`. Connecting itself happens with the first call. Without `endpoints` it
 * follows GARBAGETRUCK_ENDPOINTS and GARBAGETRUCK_NAMESPACE, or calls the cluster of `garbagetruck up`.
 */
export function connect(endpoints?: string | readonly string[], options?: ConnectOptions): Promise<Truck>;

/** The id that a worker has stored in its `root`, for the `host` of a cleanup. Throws if the folder has none. */
export function hostId(root: string): string;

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
  /**
   * Run the cleanups of a handler of the kind `worker`, until `signal` is aborted or the client is closed. It then
   * waits for running functions, until their deadline at most. It outlasts outages, and keeps the process alive. It
   * rejects if the cluster refuses its first contact, its host id stays in use elsewhere, or `root` loses that id.
   *
   * If `clean` returns, the target is deleted; `0` and `false` mean that nothing was there. If it throws, or returns an
   * error or a response that is not `ok`, it is called again later.
   */
  work(handler: string, clean: (task: Task) => unknown, options?: WorkOptions): Promise<void>;
  /** Close the open sessions, end the workers, and disconnect. */
  close(): Promise<void>;
}

export type Identity = string | number | bigint | null | undefined;

export interface WorkOptions {
  /**
   * Runs before the claim, and changes nothing. It returns an id that changes when the target is replaced, or null if
   * nothing is there. Or it calls `notYet`, `keep` or `failed`.
   */
  observe?: (task: Task) => Identity | void | PromiseLike<Identity | void>;
  /** How many tasks run at once, at most 100. Default 8. */
  concurrency?: number;
  /** For a handler with `per_host`: the folder that stands for this host. The worker stores a host id in it. */
  root?: string;
  /** A promise that `clean` spares a re-created target, however late it runs. It lifts the handler's embargo. */
  fences?: boolean;
  /** What `garbagetruck handler list` calls it. Default: `hostname/pid`. */
  name?: string;
  /** Called once, when the leader has first accepted the worker. */
  onReady?: () => unknown;
  /** Ends the worker. The promise then resolves. */
  signal?: AbortSignal;
}

/**
 * One thing to delete, or to observe before that. The methods after `mayProceed` record how it ends, in place of what
 * the function returns. The last one counts, unless the function then throws. Reasons are stored and shown.
 */
export interface Task {
  /** What to delete, as the lease named it. It may hold any syntax, so pass it on as a value. */
  readonly path: string;
  readonly namespace: string;
  readonly resource: string;
  readonly generation: number;
  /** What `observe` returned, as a string; empty if nothing was there. Null if nothing has observed the target. */
  readonly identity: string | null;
  /** The claim's token. Whatever bears a higher one was made later, and must survive. 0 in `observe`. */
  readonly fencingToken: number;
  /** The same for all attempts at this cleanup. Empty in `observe`, like `clusterId`. */
  readonly idempotencyKey: string;
  /** Counted from 1. 0 in `observe`. */
  readonly attempt: number;
  readonly clusterId: string;
  /** The time in which a deletion may still start. */
  readonly remainingMs: number;
  /** Aborted at the deadline. A function that goes on keeps its slot until it ends. */
  readonly signal: AbortSignal;
  /** Whether a deletion may still start. It is current during synchronous work, too. */
  mayProceed(): boolean;
  /** Nothing was there. */
  alreadyGone(): void;
  /** The deletion was started and goes on elsewhere. The task comes again, and no attempt is used up. */
  accepted(because?: string, options?: { againInMs?: number }): void;
  /** A part is deleted. The task comes again at once, and no attempt is used up. */
  goesOn(): void;
  /** The target must not be deleted now, and nothing was touched. The resource can still be leased. */
  notYet(because: string, options?: { againInMs?: number }): void;
  /** The application has made the resource permanent, and nothing was touched. None of its cleanups runs. */
  keep(because: string): void;
  /** The target is still there, or nobody knows. */
  failed(why: string, options?: FailureOptions): void;
}

export interface FailureOptions {
  /** With false, the cleanup becomes a dead letter at once. */
  retry?: boolean;
  againInMs?: number;
  /** The failure concerns this target alone, so it opens no circuit breaker. */
  ofTarget?: boolean;
  /** It is certain that this attempt has deleted nothing and never will, so the resource can be leased again. */
  untouched?: boolean;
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
