// What the gets, lists and watches of the client return: plain objects that JSON can hold, and that never change.
//
// - Numbers are exact. A text that does not apply is empty, and a record or a moment that is absent is null.
// - A value that a newer cluster has added to one of the unions below comes as "unknown".

/** Milliseconds of cluster time, which stands still during an outage. Compare it only with its like. */
export type ClusterTime = number;
/** Milliseconds since 1970 by the leader's clock, for `new Date(…)`. It is for display, and null if unknown. */
export type WallTime = number | null;
export type Labels = Record<string, string>;
/** A handler and its parameters, as in `{ handler: "file", path: "uploads/42" }`. */
export type Cleanup = { handler: string } & Record<string, string>;

export type LeaseState = "active" | "expired" | "released" | "unknown";
export type SessionState = "active" | "expired" | "closed" | "unknown";
export type ResourceState = "live" | "orphaned" | "due" | "claimed" | "cleaned" | "dead_letter" | "unknown";
export type CleanupOutcome =
  | "deleted" | "already_gone" | "settled" | "goes_on" | "accepted" | "not_yet" | "failed" | "kept" | "unknown";
export type EventType =
  | "lease_acquired" | "lease_released" | "lease_expired" | "session_opened" | "session_closed" | "session_expired"
  | "resource_orphaned" | "resource_adopted" | "resource_forgotten" | "resource_kept" | "hold_placed" | "hold_removed"
  | "cleanup_due" | "cleanup_claimed" | "cleanup_done" | "cleanup_failed" | "cleanup_goes_on" | "cleanup_accepted"
  | "cleanup_postponed" | "cleanup_dead_letter" | "cleanup_retried" | "cleanup_discarded" | "cleanup_finished"
  | "cleanups_paused" | "cleanups_resumed" | "brake_engaged" | "brake_released" | "namespace_changed"
  | "leader_changed" | "member_changed" | "cluster_restored" | "digests_differ" | "entry_skipped" | "fleet_brake_set"
  | "fleet_brake_engaged" | "fleet_brake_released" | "breaker_opened" | "breaker_closed" | "stories_bounded"
  | "grace_ended" | "cleanup_step_done" | "namespace_deleted" | "limits_set" | "holder_refused"
  | "erasure_requested" | "erasure_cancelled" | "grace_restored" | "file_brought_back" | "place_approved"
  | "place_taken_over" | "unknown";

export interface LeaseRecord {
  id: string;
  namespace: string;
  resource: string;
  holder: string;
  fencingToken: number;
  ttlMs: number;
  /** What was left when the cluster answered. Rely on a renewal's answer, never on this. */
  remainingMs: number;
  sessionId: string;
  state: LeaseState;
  /** Empty for an ended lease whose kind was not recorded. */
  kind: "heartbeat" | "timer" | "ticket" | "";
  /** Its resource is being erased, and the erasure does not wait for this ticket or long timer. */
  setAside: boolean;
  /** Such as "expired", "released", "kept", "session_expired", "session_closed" or "erased". */
  endReason: string;
  labels: Labels;
  createdMs: ClusterTime;
  renewedMs: ClusterTime | null;
  endedMs: ClusterTime | null;
  /** Only `getLease` and `explain` give these two. */
  createdWallMs: WallTime;
  endedWallMs: WallTime;
}

/** With several cleanups, `cleanup`, `target` and `outcome` describe the one whose turn it is. */
export interface CleanupProgress {
  namespace: string;
  /** It is higher each time that the name is used anew. */
  generation: number;
  state: ResourceState;
  cleanup: Cleanup | null;
  /** What the cleanup touches, in its handler's canonical form. */
  target: string;
  /** Null until it has been tried. */
  outcome: CleanupOutcome | null;
  outcomeDetail: string;
  /** All cleanups in order, if there are several. */
  steps: { cleanup: Cleanup; target: string; done: boolean; trashUntilWallMs: WallTime }[];
  stepOutcomes: CleanupOutcome[];
  /** Until when its target is in the handler's trash. */
  trashUntilWallMs: WallTime;
  attempts: number;
  lastError: string;
  /** The attempt that may be running. */
  claim: { token: number; deadlineMs: ClusterTime; attempt: number; executor: string } | null;
  fencingToken: number;
  revision: number;
  orphanedMs: ClusterTime | null;
  dueMs: ClusterTime | null;
  cleanedMs: ClusterTime | null;
  orphanedWallMs: WallTime;
  dueWallMs: WallTime;
  cleanedWallMs: WallTime;
  labels: Labels;
  /** Who has marked it for erasure and why, in a phrase for people. Empty if it is not being erased. */
  erasure: string;
  /**
   * When its cleanup starts if nobody touches it again. `kind` is what ends last, such as "timer", "ticket", "hold" or
   * "grace"; with "lease" it is being renewed. If `inMs` is null, it is the obstacle that does not end by itself.
   */
  expectedEnd: {
    kind: string;
    description: string;
    atMs: ClusterTime;
    atWallMs: WallTime;
    inMs: number | null;
    /** Whom the cleanup asks first, such as "the database", so that the resource may stay. Empty: nobody. */
    asksFirst: string;
  } | null;
}

export interface HoldRecord {
  id: string;
  reason: string;
  actor: string;
  createdMs: ClusterTime;
  /** When it ends by itself. */
  untilMs: ClusterTime | null;
  untilWallMs: WallTime;
}

export interface ResourceRecord extends CleanupProgress {
  name: string;
  graceMs: number;
  /** The active ones, at most 1000. Lists have only `leaseCount`. */
  leases: LeaseRecord[];
  leaseCount: number;
  holds: HoldRecord[];
  /** The holder that made it permanent while others had leases on it. */
  keptBy: string;
  /** A restore may have lost its keep, so it is not cleaned until an operator says so. */
  inDoubt: boolean;
  /** It only protects `target`, a file that rows hold, and has no `cleanup`. */
  onlyProtects: boolean;
  createdMs: ClusterTime;
  createdWallMs: WallTime;
}

export interface CleanupRecord extends CleanupProgress {
  resource: string;
  /** What holds it back, such as "hold", "paused", "brake" or "no_worker"; and the same in a sentence. */
  blockedBy: string;
  blockedBecause: string;
  /** The commands that remove it, such as "resource forget". */
  blockedAdvice: string[];
  dueInMs: number;
  lastHolder: string;
  /** After a failure: where its parameters lead now, if that is not `target`. */
  newTarget: string;
  inDoubt: boolean;
  /** True if a running program had locked the target at the handler's last check. */
  locked: boolean;
  /** Once it is cleaned: the id of the erasure that it has completed, or 0 after any other deletion. */
  erasureId: number;
}

export interface Obstacle {
  /** Such as "lease", "grace" or "hold". */
  kind: string;
  description: string;
  /** When it ends by itself. */
  untilMs: ClusterTime | null;
  /** The commands that remove it, such as "resource unhold". */
  advice: string[];
}

export interface Erasure {
  id: number;
  namespace: string;
  /** The resource that carries the mark. A thing without one gets one, usually named after its path or URL. */
  resource: string;
  /** `erase` resolves only with "erased". The others occur in the `erasure` of its errors. */
  state: "waiting" | "erased" | "cancelled" | "not_found" | "unknown";
  /** What it deletes: in canonical form, as a path or URL if it has one, and what a database still says of it. */
  targets: { target: string; location: string; mention: string }[];
  /** Who asked for it first, and why. */
  actor: string;
  reason: string;
  /** What it waits for. If it is waiting and this is empty, it only waits for its turn. */
  obstacles: Obstacle[];
  /** A part of the thing may be deleted already. */
  hasBegun: boolean;
}

export interface FileRows {
  target: string;
  /** The folder or prefix whose files the rows hold, the handler that declares it, and the declaration's name. */
  place: string;
  handler: string;
  name: string;
  /** What holds the file and what becomes of it, for people. */
  description: string;
  /** Why no survey can be read. The fields after `isFolder` then say nothing. */
  problem: string;
  isFolder: boolean;
  /** The database or the declaration needs the file. */
  isHeld: boolean;
  /** A column in which a row names it, such as "photos.key", or "query". */
  columns: string[];
  /** In how long it is expected to become an orphan. Null unless it has lost its row. */
  undoLeftMs: number | null;
  undoUntilWallMs: WallTime;
  awaitsApproval: boolean;
  /** The option `except` covers it, so it is never deleted. */
  isExcepted: boolean;
  /** Such as "named", "mentioned", "waiting" or "never_named". Empty if the last survey has not seen it. */
  standing: string;
  /** The column that mentions it. */
  mentionedIn: string;
  surveyedWallMs: WallTime;
}

export interface Story {
  /** Null if the cluster no longer tracks it; `history` shows why. */
  resource: ResourceRecord | null;
  /** One sentence for people. */
  summary: string;
  /** The name of another resource whose target is, was or contains the requested path or URL. Empty: none is known. */
  owner: string;
  /** True if no resource has the requested name, so that this story is about the thing at that path or URL. */
  isByTarget: boolean;
  /** What keeps it from being cleaned now. */
  obstacles: Obstacle[];
  /** The oldest first. */
  history: EventRecord[];
  endedLeases: LeaseRecord[];
  /** Until when the name cannot be leased although the resource is gone. */
  embargoUntilMs: ClusterTime | null;
  /** The cluster remembers that a resource of this name was kept. */
  kept: boolean;
  keptWallMs: WallTime;
  /** What the last survey says of each of its targets that is in or around a place whose files rows hold. */
  rows: FileRows[];
  /** When the cluster answered. */
  clockMs: ClusterTime;
}

export interface EventRecord {
  /** It rises with each event, and is the same on every node. */
  index: number;
  type: EventType;
  atMs: ClusterTime;
  atWallMs: WallTime;
  namespace: string;
  resource: string;
  leaseId: string;
  sessionId: string;
  holder: string;
  /** Of the lease or the claim; otherwise 0. */
  fencingToken: number;
  detail: string;
  /** Of "cleanup_done" and "cleanup_step_done". */
  outcome: CleanupOutcome | null;
  stepOutcomes: CleanupOutcome[];
  trashUntilWallMs: WallTime;
  target: string;
}

export interface SessionRecord {
  id: string;
  namespace: string;
  holder: string;
  ttlMs: number;
  remainingMs: number;
  leaseCount: number;
  state: SessionState;
  endReason: string;
  endedMs: ClusterTime | null;
}

export interface HolderRecord {
  name: string;
  /** How many it has. */
  leases: number;
  /** The time since it last acquired or renewed, and until its first lease expires, judged by a sample. */
  silentMs: number;
  remainingMs: number;
  /** It has missed two renewals of a heartbeat. A holder of timers or tickets is never silent. */
  isSilent: boolean;
}

export interface NamespaceRecord {
  name: string;
  limits: { leasesMax: number; leasesPerHolderMax: number; resourcesMax: number; sessionsMax: number };
  cleanup: {
    graceMsMin: number;
    attemptsMax: number;
    retryDelayMsMin: number;
    retryDelayMsMax: number;
    silenceWaitMs: number | null;
    scratchGraceMs: number | null;
  };
  pause: { paused: boolean; allNamespaces: boolean; reason: string };
  brake: { enabled: boolean; holdersMin: number; share: number; windowMs: number; waitMsMax: number | null };
  brakeState: {
    engaged: boolean;
    sinceMs: ClusterTime | null;
    missingHolders: number;
    holders: number;
    reason: string;
  };
  usage: Record<
    "leases" | "sessions" | "resources" | "holders" | "orphaned" | "due" | "claimed" | "deadLetters" | "keeps",
    number
  >;
  revision: number;
}
