// The GarbageTruck client for Node.js. Durations are whole milliseconds. Unknown options are refused.
/// <reference types="node" />
import { EventEmitter } from "node:events";
import type { Cleanup, CleanupOutcome, CleanupRecord, EventRecord, EventType, HolderRecord, Labels } from "./records";
import type { Erasure } from "./records";
import type { LeaseRecord, NamespaceRecord, ResourceRecord, ResourceState, SessionRecord, Story } from "./records";

export * from "./records";

/**
 * Start a client for `"host:port,host:port"`. Connecting itself happens with the first call. Without `endpoints` it
 * follows GARBAGETRUCK_ENDPOINTS, or calls the cluster of `garbagetruck up`.
 */
export function connect(endpoints?: string | readonly string[], options?: ConnectOptions): Promise<Truck>;

// The next four functions share one client. It is created at first use, as by `connect()`, and needs no closing.

/** Create a temporary folder and run `body` with it. It is deleted afterwards, even if this process is killed. */
export const tempDir: TemporaryCalls["tempDir"];
/** Create an empty temporary file and run `body` with it. The file is deleted afterwards, unless the body saves it. */
export const tempFile: TemporaryCalls["tempFile"];
/** Protect an existing file, folder or object from deletion while `body` runs. Pass its path, its URL or a ticket. */
export const use: TemporaryCalls["use"];
/** Delete a file, folder, object or resource for good, with its copies in the trash and its versions. */
export const erase: Truck["erase"];

/** The id that a worker has stored in its `root`, for the `host` of a cleanup. Throws if the folder has none. */
export function hostId(root: string): string;

export interface CallOptions {
  /**
   * For all attempts of a call together. Default 5000. Without one of its own, a call may first wait for its turn
   * among very many, as long as the cluster answers those.
   */
  timeoutMs?: number;
}

/** Each option overrides only its own variable of the command line. `token: ""` and `tls: false` mean none. */
export interface ConnectOptions extends CallOptions {
  /** Default: GARBAGETRUCK_NAMESPACE, else "default". */
  namespace?: string;
  token?: string;
  /** Like the files of `tls`, it is read again while the client runs. If it is unusable, calls go without a token. */
  tokenFile?: string;
  /** Paths of PEM files. With `true`, or with no authority here or in its variable, those that Node.js trusts count. */
  tls?: boolean | { authority?: string; certificate?: string; key?: string };
  /**
   * Allow a token to leave this machine without TLS, because the network is encrypted. Otherwise `connect` rejects.
   * Default: GARBAGETRUCK_INSECURE_PLAINTEXT.
   */
  insecurePlaintext?: boolean;
  /**
   * Once a call has waited the whole `timeoutMs` in vain, new blocks, sessions and acquires reject with "unavailable"
   * at once, until the cluster answers again. Turn it on in a web server. Default: GARBAGETRUCK_FAIL_FAST.
   */
  failFast?: boolean;
}

export interface AcquireOptions extends CallOptions {
  /** One cleanup, or up to eight that run in this order. */
  cleanup?: Cleanup | readonly Cleanup[];
  /** Between the last lease and the cleanup. Default: the namespace's. */
  graceMs?: number;
  labels?: Record<string, string>;
  /** For readers: fail with RESOURCE_NOT_FOUND unless the cluster tracks exactly this name, or it was kept. */
  existing?: boolean;
  /**
   * Take back the keeps of the cleanup's targets, so that they are cleaned after the last lease. Needs `cleanup`.
   * It fails with KEPT_BY_OTHERS if another name keeps one, too; "all" ends the keeps of all names.
   */
  unkeep?: boolean | "all";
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
  /**
   * Default true. Past the deadline, the session and its leases are `inDoubt` until a heartbeat is answered. After an
   * expiry it opens another session, takes each resource back, and emits `resumed`. A resource whose cleanup has begun,
   * or that has no cleanup, is lost. A `withLease` that completes in doubt still sends its keep.
   *
   * With false, all is lost at the deadline, and a `withLease` rejects with "lost" and keeps nothing. Heartbeats go on
   * while such a body runs, and the other leases end one TTL after the cluster is back.
   *
   * Either way, a lease or session that an operator has ended is lost.
   */
  resume?: boolean;
}

export interface ReleaseOptions extends CallOptions {
  /** Sync the resource's files, and make it permanent. It is not cleaned until an acquire with `unkeep`. */
  keepResource?: boolean;
}

export interface ReleaseByIdOptions extends ReleaseOptions {
  /** Its holder may still be at work: the lease ends now, and the cleanup waits for the time that it had left. */
  onBehalf?: boolean;
  /** Why another holder's lease is ended, for `explain`. */
  reason?: string;
}

export interface RenewOptions extends CallOptions {
  /** A new TTL from now on, which may be shorter. It has no effect on the lease of a session. */
  ttlMs?: number;
}

export interface EraseOptions {
  /** Why, for the history. Like the thing's name, it stays there, so leave personal data out. */
  reason: string;
  /** For the whole call, with its wait. Default 30000. */
  timeoutMs?: number;
}

export interface ReadOptions extends CallOptions {
  /** Take what the asked node has. That needs no leader, and may be out of date. */
  stale?: boolean;
}

/** A list has what matches every filter. An empty filter matches all. `timeoutMs` is for each page. */
export interface ListOptions extends ReadOptions {
  /** How many are fetched at a time, at most 1000. Default 100. */
  pageSize?: number;
}

export interface CleanupFilter {
  allNamespaces?: boolean;
  /** Default: "due", "claimed" and "dead_letter". "cleaned" must stand alone. */
  states?: readonly ResourceState[];
  outcomes?: readonly CleanupOutcome[];
  handler?: string;
  resource?: string;
  namePrefix?: string;
  /** The target contains this text, or is a folder or prefix above it. */
  target?: string;
  errorContains?: string;
  /** The last lease ended at least this long ago. */
  orphanedForMs?: number;
  /** With "cleaned": the earliest and the latest moment, as `Date.now()` counts. */
  sinceWallMs?: number;
  untilWallMs?: number;
}

export interface EventFilter {
  /** The events of every namespace, and of the cluster itself. */
  allNamespaces?: boolean;
  resource?: string;
  types?: readonly EventType[];
}

export interface WatchOptions extends EventFilter {
  /** The first event wanted: one more than the `index` of the last that you handled. Default: from `ready` on. */
  fromIndex?: number;
  /** After so long without an answer from any node, the loop throws. Default 60000; it may be `Infinity`. */
  patienceMs?: number;
  /** Ends the watch. The loop then throws the signal's reason. */
  signal?: AbortSignal;
}

/**
 * A stream of the cluster's events, for `for await`. Leaving that loop ends the stream. It keeps the process alive only
 * while the program waits for an event.
 */
export interface Watch extends AsyncIterableIterator<EventRecord> {
  /** Resolves when the watch has begun. Await it before you cause the events that you are waiting for. */
  readonly ready: Promise<void>;
}

/** A path, or a URL that begins with `file://`, `s3://` or `az://`. */
export type Location = string | URL;
/** A generator is refused, because it would not run. */
export type Body<T> = (thing: Temporary) => T | PromiseLike<T>;

export interface BlockOptions {
  /** How long the thing stays after its last use. Default: the namespace's. */
  graceMs?: number;
  /**
   * How long the lease lasts after this process is killed. Default 10000. If the process is only suspended or cut off,
   * the cluster waits longer, by default for an extra hour.
   */
  ttlMs?: number;
  labels?: Record<string, string>;
  /**
   * When it is aborted, the call rejects at once with its reason, and a body that has not begun never runs. A body
   * that has begun stays protected and may still keep, but its `handOver` and `endTicket` reject. It does not keep the
   * process alive. Its block ends when it returns, or when the garbage collector finds that it can never go on.
   */
  signal?: AbortSignal;
}

export interface NewOptions extends BlockOptions {
  prefix?: string | null;
  suffix?: string | null;
  /** Such as 0o640, whatever the umask. By default only this user has access. */
  mode?: number | null;
  /**
   * The thing is private scratch. Such a block makes no call, deletes its thing at once, and uses the system's
   * temporary folder during an outage. It refuses `keep`, `handOver` and a bucket, and its `keepAs` only takes a file
   * into a root.
   */
  fallback?: boolean;
}

export interface KeepAsOptions extends CallOptions {
  /** Such as 0o640. Default: that of the replaced file, or the umask's. */
  mode?: number | null;
}

/**
 * Each call protects a thing while `body` runs, and resolves to its result. It keeps the process alive for so long,
 * and rejects with "lost" if the thing may have been deleted meanwhile.
 */
export interface TemporaryCalls {
  /**
   * A new folder, which is deleted after the block, also if this process is killed. In a bucket, a new prefix.
   *
   * `dir`: a folder in a root of the nodes or of a worker, or a URL such as `s3://bucket/prefix/`. Default:
   * GARBAGETRUCK_DIR, else the default root. One in which it could not be cleaned is refused, before anything is
   * written.
   */
  tempDir<T>(body: Body<T>): Promise<T>;
  tempDir<T>(dirOrOptions: Location | NewOptions | undefined, body: Body<T>): Promise<T>;
  tempDir<T>(dir: Location | undefined, options: NewOptions, body: Body<T>): Promise<T>;
  /** As `tempDir`, for a new, empty file. In a bucket it is a new key, and you write the object. */
  tempFile<T>(body: Body<T>): Promise<T>;
  tempFile<T>(dirOrOptions: Location | NewOptions | undefined, body: Body<T>): Promise<T>;
  tempFile<T>(dir: Location | undefined, options: NewOptions, body: Body<T>): Promise<T>;
  /**
   * Protect an existing thing, whoever made it or the folder above it. A kept or untracked one shows no lease, but an
   * erasure waits for the body. Rejects with GONE if it is gone or being cleaned, with TARGET_IN_USE if another
   * namespace owns it, and with NOT_PROTECTED if the thing may be deleted meanwhile, and no lease can prevent that.
   *
   * Given a ticket, it leaves that open until `endTicket`. A ticket that is delivered twice may find its thing GONE.
   * While an erasure of the thing can still be cancelled, it rejects with RESOURCE_BEING_CLEANED.
   */
  use<T>(pathOrTicket: Location | Temporary | Uint8Array, body: Body<T>): Promise<T>;
  use<T>(pathOrTicket: Location | Temporary | Uint8Array, options: BlockOptions, body: Body<T>): Promise<T>;
}

/**
 * The file, folder, object or prefix that is protected while a body runs. The block waits for each of these calls
 * that its body began, and rejects if one fails unnoticed.
 */
export interface Temporary {
  /** Where a local thing is. It throws for a thing in a bucket, as `bucket` and `key` do for a local one. */
  readonly path: string;
  /** The name of the bucket, or of the container. */
  readonly bucket: string;
  /** The name of the object or blob, which ends with a slash if it is a prefix. */
  readonly key: string;
  /** The lease of the block or its scratch folder. Null for a permanent thing, and after a fallback. */
  readonly lease: Lease | null;
  /**
   * Write it to the disk, and make it permanent, whatever the body does afterwards. It refuses a part of a leased
   * folder, and a link to another temporary thing. It waits through any outage; after a `timeoutMs` of yours it rejects
   * with "outcome-unknown", and the keep is still sent.
   */
  keep(options?: CallOptions): Promise<void>;
  /**
   * Make it permanent under this name, and replace the file there atomically and durably. It is renamed if this block
   * has made it on that mount, and alone holds it. Otherwise a file is copied, and a folder is refused. It waits
   * through any outage, or for `timeoutMs`. Later calls of the block wait for it.
   *
   * Rejects with TARGET_IN_USE, TARGET_OVERLAPS or RESOURCE_BEING_CLEANED if a cleanup would delete `path`, with
   * INVALID_ARGUMENT for a bucket, or another mount outside a root, and with the `code` EEXIST if the name of a folder
   * is taken.
   */
  keepAs(path: Location, options?: KeepAsOptions): Promise<void>;
  /**
   * Write it to the disk, and return a new ticket. That protects it until the ticket is ended, or for `ttl`: a text
   * such as "7d", up to 30 days. It refuses a link to another temporary thing. Pass the ticket on as you would a
   * password. If the call rejects, the ticket that it may have made is ended, so just call it again.
   * It waits through any outage, unless you pass `timeoutMs` or the client has `failFast`.
   */
  handOver(ttl: string, options?: CallOptions): Promise<string>;
  /**
   * End the ticket by which the block was entered, once the work is recorded. The block protects the thing until it
   * ends. It waits for the block's other calls, and rejects if one of them fails that was not awaited before it. If
   * the cluster does not answer, the ticket is ended later, or expires.
   */
  endTicket(): Promise<void>;
  /** Its path or URL. */
  toString(): string;
}

/** A client for one namespace of a cluster. Get one from `connect`, and `close` it when you are done. */
export interface Truck extends TemporaryCalls, AsyncDisposable {
  /** Open a session that renews itself after about a third of its TTL. */
  session(options?: SessionOptions): Promise<Session>;
  /** Take a lease without a session. `renewed` announces that you will renew it, so that it is not a timer. */
  acquire(
    resource: string,
    options: AcquireOptions & { ttlMs: number; holder?: string; renewed?: boolean },
  ): Promise<Lease>;
  /**
   * Renew a lease, also one that another process has acquired. Returns the milliseconds left. The lease of a session
   * renews that whole session. Rejects with LEASE_ENDED or LEASE_NOT_FOUND.
   */
  renew(lease: string | Lease, options?: RenewOptions): Promise<number>;
  /**
   * Release a lease, also one that another process has acquired. A second release is no error. Rejects with
   * LEASE_ENDED if it had expired, or LEASE_NOT_FOUND.
   */
  release(lease: string | Lease, options?: ReleaseByIdOptions): Promise<void>;
  /** Read a lease, also for some time after it ended. Rejects with LEASE_NOT_FOUND. */
  getLease(lease: string | Lease, options?: ReadOptions): Promise<LeaseRecord>;
  /** Read a resource with its leases and holds. Rejects with RESOURCE_NOT_FOUND, also once it is kept and unleased. */
  getResource(resource: string, options?: ReadOptions): Promise<ResourceRecord>;
  /**
   * Why a resource was, was not, or will be cleaned. It also takes an absolute path or a URL in place of the name.
   * Rejects with RESOURCE_NOT_FOUND if nothing is known of it.
   */
  explain(resource: string, options?: ReadOptions): Promise<Story>;
  /** The active leases. */
  listLeases(
    options?: ListOptions & { resource?: string; holder?: string; sessionId?: string; labels?: Labels },
  ): AsyncIterableIterator<LeaseRecord>;
  /** The resources that are not cleaned, the oldest first. Their `leases` are empty. */
  listResources(
    options?: ListOptions & { states?: readonly ResourceState[]; namePrefix?: string; labels?: Labels },
  ): AsyncIterableIterator<ResourceRecord>;
  /** The cleanups that wait or run, the oldest resource first. With `states: ["cleaned"]`, the recent deletions. */
  listCleanups(options?: ListOptions & CleanupFilter): AsyncIterableIterator<CleanupRecord>;
  /** The active sessions. */
  listSessions(options?: ListOptions & { holder?: string }): AsyncIterableIterator<SessionRecord>;
  /** The holders that have active leases. */
  listHolders(options?: ListOptions & { holder?: string }): AsyncIterableIterator<HolderRecord>;
  /** The recent events, the newest first. `actor` is a holder or an operator. */
  listEvents(options?: ListOptions & EventFilter & { actor?: string }): AsyncIterableIterator<EventRecord>;
  /** All namespaces, ordered by name. */
  listNamespaces(options?: ListOptions): AsyncIterableIterator<NamespaceRecord>;
  /** Follow the events, across failures of nodes. It misses and repeats none, or throws `EventsLost`. */
  watch(options?: WatchOptions): Watch;
  /**
   * Forbid a resource's cleanup, and return the hold's id. With `durationMs` the hold ends by itself, and the
   * grace follows. The same id and reason again can make it last longer, and never shorten it.
   */
  hold(resource: string, how: CallOptions & { reason: string; holdId?: string; durationMs?: number }): Promise<string>;
  /** Remove the hold whose id `hold` returned. Rejects with HOLD_NOT_FOUND or RESOURCE_NOT_FOUND. */
  unhold(resource: string, holdId: string, options?: CallOptions): Promise<void>;
  /** End the grace of an orphan. Holds, pauses, brakes and circuit breakers still count. */
  cleanupNow(resource: string, options: CallOptions & { reason: string; actor?: string }): Promise<void>;
  /**
   * Delete a thing for good, whether it is leased, kept, untracked or in the trash. Pass its path, its URL, or the
   * name of a tracked resource. New leases, tickets and keeps are refused from now on, and open blocks finish first. It
   * resolves only when no copy is left in the store or its trash. Each call erases whatever has the name then.
   *
   * After `timeoutMs` it rejects with NOT_ERASED. The erasure then stands, and the error's `erasure.obstacles` say what
   * it waits for. It also rejects with NOT_ERASED if an operator cancels the erasure, and with RESOURCE_NOT_FOUND if
   * there is no trace of the thing.
   */
  erase(thing: Location | Temporary, options: EraseOptions): Promise<Erasure>;
  /** Wait again for the `erasure` of a NOT_ERASED error. This marks nothing, so it spares a new thing of that name. */
  erase(erasure: Erasure, options?: Partial<EraseOptions>): Promise<Erasure>;
  /**
   * Run the cleanups of a handler of the kind `worker`, until `signal` is aborted or the client is closed. It then
   * waits for running functions, until their deadline at most. It outlasts outages, and keeps the process alive. It
   * rejects if the cluster refuses its first contact, its host id stays in use elsewhere, or `root` loses that id.
   *
   * `clean` returns nothing or `true` if it has deleted the target, and `false` or `0` if nothing was there. It may
   * also return a process that has exited with 0, a response with the status 200 or 204, or an array of such values.
   * After a count it is called again at once, and must then return 0. It is called again later if it returns anything
   * else, throws, or overruns its deadline.
   */
  work(handler: string, clean: (task: Task) => unknown, options?: WorkOptions): Promise<void>;
  /** Close the open sessions, end the workers and the watches, and disconnect. */
  close(): Promise<void>;
}

export type Identity = string | number | bigint | null | undefined;

export interface WorkOptions {
  /**
   * Runs before the claim, and changes nothing. It returns an id that changes when the target is replaced, or null if
   * nothing is there. Or it calls `notYet`, `keep` or `failed`.
   */
  observe?: (task: Task) => Identity | void | PromiseLike<Identity | void>;
  /** How many tasks run at once, at most 100. Default 8. Give a synchronous function 1: it blocks the others. */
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
  /** Whether an operator ran `cleanup now` or `erase`. A function that has a trash must leave no copy in it. */
  readonly erase: boolean;
  /** The nearest kept path around the target, where a function that removes empty folders must stop. Or empty. */
  readonly withinKept: string;
  /** The time in which a deletion may still start. */
  readonly remainingMs: number;
  /** Aborted at the deadline. A function that goes on keeps its slot until it ends. */
  readonly signal: AbortSignal;
  /** Count bytes that this attempt has deleted or trashed. Calls add up, and do not decide how the task ends. */
  removed(sizeBytes: number | bigint): void;
  /** Whether a deletion may still start. It is current during synchronous work, too. */
  mayProceed(): boolean;
  /** Nothing was there. */
  alreadyGone(): void;
  /** The target is in the function's own trash until then. Reports will say so. */
  trashed(until: Date): void;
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
  /** Unless `resume` is false: its deadline has passed, and the cluster has not said yet whether it still holds. */
  readonly inDoubt: boolean;
  /** Aborted when it is lost. Its reason is the error that the event `lost` carries. */
  readonly signal: AbortSignal;
}

/** A holder's statement that it is using a resource. The cluster does not delete the resource while the lease lasts. */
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
  /** Renew a lease that has no session. Returns `remainingMs`. */
  renew(options?: RenewOptions): Promise<number>;
  /**
   * End the lease. The resource is cleaned after its last lease and its grace, unless you pass `keepResource`.
   *
   * In a session, the heartbeat repeats a release that failed. With `keepResource`, the lease stays instead.
   * Unless `resume` is false, a keep waits for the end of an outage. After your `timeoutMs` it rejects, and is still
   * sent until the session is closed.
   */
  release(options?: ReleaseOptions): Promise<void>;
}

/** `restored`: it goes on in a restored cluster. `resumed`: it had expired, and has taken back what was left. */
export type SessionEvents = { lost: [GarbageTruckError]; restored: []; resumed: [] };

/** A group of leases that one background heartbeat renews. It keeps the process alive while it is open. */
export interface Session extends Held, AsyncDisposable, EventEmitter<SessionEvents> {
  /** Those that are neither released nor lost. */
  readonly leases: Lease[];
  /**
   * Take a lease that lives as long as the session, or until it is released. If the call rejects, it leaves no lease,
   * unless you gave a `requestId` to repeat it with. If it had taken effect, the cleanup waits one TTL.
   */
  acquire(resource: string, options?: SessionAcquireOptions): Promise<Lease>;
  /**
   * Hold a lease while `body` runs. Rejects if the lease was lost. `keepResource` keeps what the body has made only if
   * it succeeds, and what was there before in any case.
   */
  withLease<T>(
    resource: string,
    options: SessionAcquireOptions & ReleaseOptions,
    body: (lease: Lease) => T | PromiseLike<T>,
  ): Promise<T>;
  /**
   * Release all its leases. Those of running bodies are lost, and then the cleanups wait for the rest of the TTL. A
   * keep that is on its way is sent first.
   */
  close(): Promise<void>;
}

/** The error with which a call to the cluster rejects. Check its `kind` and `reason`. */
export class GarbageTruckError extends Error {
  protected constructor();
  /**
   * "refused" and "unavailable" changed nothing, except that an erasure may stand after NOT_ERASED. After
   * "outcome-unknown" the call may have been applied.
   */
  readonly kind: "refused" | "unavailable" | "outcome-unknown" | "lost" | "server-fault";
  /** The API's reason, such as "LEASE_ENDED". Empty if there is none. */
  readonly reason: string;
  /** The values that the message names, and under `advice` the command that it advises. */
  readonly metadata: Readonly<Record<string, string>>;
  /** When another attempt makes sense, if the cluster said so. */
  readonly retryAfterMs?: number;
  /** If `erase` has marked its thing: the erasure, as the cluster has last reported it. */
  readonly erasure?: Erasure;
}

/** The next events are too old, or the cluster was restored. Start a new watch, then read the state anew. */
export class EventsLost extends GarbageTruckError {
  private constructor();
  readonly reason: "EVENT_INDEX_TOO_OLD";
}
