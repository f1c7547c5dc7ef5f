"""Adds and removes Raft voters to match the member records, and keeps this node's own member record up to date.

The leader's `MembershipDriver` makes one change at a time. It gives a new member its vote once that member has
registered its data folder, is connected and has caught up. It removes the vote of a leaving member. If the leaving
member is the leader, it first hands over leadership. A `SettleMember` operation then records that the change is
complete.

Invariants:
- The next step depends only on the member records and Raft's configuration, so a new leader continues where the
  previous one stopped.
- A failed step is retried only after a delay or a change. `waits` explains why a membership change is stalled.

This module does not deal with how Raft changes its voters, or with who requested the change.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import override

import structlog
from msgspec.structs import replace

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.config.checks import allows_remote_members
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.values import InvalidValueError, parse_address
from garbagetruck.cluster.errors import OperatingError, TransferFailed
from garbagetruck.cluster.fatal import CopyServed, Tasks
from garbagetruck.cluster.gateway import Consistency, MemberCheck, PeerUnreachable
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.operations import CreateCluster, Operation, RegisterMember, SettleMember
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.members.founding import build_initial_settings
from garbagetruck.cluster.members.identity import IdentityError, NodeIdentity
from garbagetruck.cluster.raft.errors import ChangeRefused, ChangeUnknown, LogStopped, NotLeader
from garbagetruck.cluster.raft.log import AddVoter, LogStatus, RemoveVoter, ReplicatedLog, SealVoters
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import Leadership, LeadershipObserver
from garbagetruck.cluster.replication.level_gate import LevelGate
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.submit import NodeGateway

PAUSE_S_MIN = 0.1
PAUSE_S_MAX = 5.0
"""The longest delay before a failed step of a membership change is retried."""
TRANSFER_PAUSE_S_MAX = 60.0
"""The longest delay before a leaving leader retries its leadership transfer.

It is long because each attempt briefly interrupts the cluster's writes.
"""
SETTLE_TIMEOUT_S = 5.0
REMOVAL_APPLIED_S_MAX = 2.0
"""How long the leader waits for a removed node to apply the log entry that removes it."""
REMOVAL_POLL_S = 0.1

_log = structlog.get_logger(__name__)


@dataclass(kw_only=True, eq=False)
class MembershipDriver(LeadershipObserver, ApplyListener):
    """Carries out pending membership changes while this node is the leader. It runs on the node's main loop.

    `on_fatal` ends the node if the driver fails because of a bug.
    """

    node_id: str
    log: ReplicatedLog
    machine: Machine
    queue: CommitQueue
    leadership: Leadership
    peers: PeerMesh
    on_fatal: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self._driving = Tasks(self.on_fatal)
        self._transfers = Tasks(self.on_fatal)
        self._transfer_pauses = Backoff(PAUSE_S_MIN, TRANSFER_PAUSE_S_MAX)
        self._woken = asyncio.Event()
        self._seen: tuple[object, ...] = ()
        self.waits = ""
        """A message that explains why a membership change is stalled.

        It is empty if no change is stalled, or if this node is not the leader.
        """

    async def stop(self) -> None:
        """Cancel the driver's background tasks, and wait for them to end. This is idempotent."""
        self.stopped_leading(0)
        await self._transfers.stop()
        await self._driving.wait()

    # -- triggers ------------------------------------------------------------------------------------------------------

    @override
    def started_leading(self, epoch: int) -> None:
        self._driving.start(self._run_membership_changes(epoch), f"membership-{epoch}")

    @override
    def stopped_leading(self, epoch: int) -> None:
        self._driving.cancel()
        self.waits = ""

    @override
    def on_status(self, status: LogStatus) -> None:
        self.on_progress()

    @override
    def on_progress(self) -> None:
        if not self._driving:
            return
        status = self.log.status
        seen = (self.machine.members(), status.voters, status.connected)
        if seen != self._seen:
            self._seen = seen
            self._woken.set()

    # -- steps ---------------------------------------------------------------------------------------------------------

    async def _run_membership_changes(self, epoch: int) -> None:
        """Advance the pending membership change step by step, retrying with backoff, until cancelled."""
        pauses = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while True:
            self._woken.clear()
            member = self._find_joining_or_leaving_member()
            if member is None:
                self.waits = ""
                await self._woken.wait()
            elif reason := await self._advance_change(member, epoch):
                change = "is leaving" if member.role is MemberRole.LEAVING else "is joining"
                self.waits = f"{member.id} {change}: {reason}"
                try:
                    async with asyncio.timeout(pauses.next_s()):
                        await self._woken.wait()
                except TimeoutError:
                    continue  # nothing has changed, so the next pause is longer
            else:
                self.waits = ""
            pauses.reset()

    def _find_joining_or_leaving_member(self) -> MemberRecord | None:
        """Return the member that is joining or leaving, or None. The state machine allows only one at a time."""
        return next((each for each in self.machine.members() if each.role is not MemberRole.VOTER), None)

    async def _advance_change(self, member: MemberRecord, epoch: int) -> str:
        """Take the next step in adding or removing `member`.

        Return the reason if it failed, or else an empty string.
        """
        is_voter = member.id in self.log.status.voters
        try:
            if member.role is MemberRole.LEARNER:
                if not is_voter:
                    return await self._promote_learner(member, epoch)
                await self._finalize_voters(epoch)
                return await self._record_change_completed(member)
            if not is_voter:
                await self._finalize_voters(epoch)
                await self._await_removal_applied(member)
                return await self._record_change_completed(member)
            if member.id == self.node_id:
                return await self._step_down_for_removal()
            await self.log.change_voters(RemoveVoter(member.id), term=epoch)
        except ChangeRefused as error:
            return error.reason
        except (ChangeUnknown, NotLeader, LogStopped, OperatingError) as error:
            return str(error)
        return ""

    async def _promote_learner(self, member: MemberRecord, epoch: int) -> str:
        """Give a non-voting member its Raft vote. Return the reason if that is not possible yet, or else ""."""
        if not member.disk_id or not member.version:
            return "no node has registered with this id yet; start it with `garbagetruck serve --join`"
        level = self.machine.feature_level
        if member.feature_level < level:
            return (
                f"it has feature level {member.feature_level}, but the cluster has level {level};"
                " start it with a newer version"
            )
        if member.id not in self.log.status.connected:
            return f"it is not connected to the leader, {self.node_id}; it must use the disk {member.disk_id}"
        await self.log.change_voters(AddVoter(member.id, member.disk_id), term=epoch)
        return ""

    async def _record_change_completed(self, member: MemberRecord) -> str:
        """Record in the state that `member` is now a voter, or is gone. Return the refusal's message, or ""."""
        is_joining = member.role is MemberRole.LEARNER
        operation = SettleMember(member.id, "voter" if is_joining else "gone")
        (outcome,) = await self.queue.submit((operation,), timeout_s=SETTLE_TIMEOUT_S)
        if isinstance(outcome, Refused):
            return outcome.message
        _log.info("member_settled", member=member.id, settled=operation.settled)
        return ""

    async def _finalize_voters(self, epoch: int) -> None:
        """Make the current set of Raft voters final, so that a node that restarts cannot fall back to the previous set.

        This must happen before the membership change is recorded as complete, because a removed member may then exit,
        or an old voter may be lost. Every leader repeats this step, because it cannot know how far its predecessor got,
        or what the other nodes have stored.
        """
        await self.log.change_voters(SealVoters(), term=epoch)

    async def _await_removal_applied(self, member: MemberRecord) -> None:
        """Wait briefly until a removed member has applied its own removal, because it will be disconnected next."""
        index = self.log.status.commit_index
        try:
            async with asyncio.timeout(REMOVAL_APPLIED_S_MAX):
                while True:
                    status = await self.peers.request_status(member.id)
                    if status.applied_index >= index:
                        return
                    await asyncio.sleep(REMOVAL_POLL_S)
        except PeerUnreachable, TimeoutError:
            return

    async def _step_down_for_removal(self) -> str:
        """Transfer leadership, so that the next leader can remove this node. Return the reason why removal still waits.

        The transfer runs in a separate task, because losing leadership cancels the driver's task.
        """
        await asyncio.shield(self._transfers.create(self._transfer_leadership(), "leaving-leader"))
        return "it is the leader, and no other node has taken over"

    async def _transfer_leadership(self) -> None:
        try:
            await asyncio.sleep(self._transfer_pauses.next_s())
            await self.leadership.transfer("")
            self._transfer_pauses.reset()
        except TransferFailed as error:
            _log.warning("leader_cannot_leave", reason=str(error))
        except OperatingError:
            self._transfer_pauses.reset()  # another node is already the leader


class SettingsMemberCheck(MemberCheck):
    """Validates a new member's addresses. By default, only loopback addresses are allowed unless TLS is used.

    All nodes have the same settings for this rule, so any node can do the check.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._loopback_only = not allows_remote_members(settings)

    @override
    def problem(self, member: MemberRecord) -> tuple[str, str] | None:
        """Return (field name, explanation) for the member's first unusable address, or None if all are valid."""
        for field in ("api", "http", "raft", "peer"):
            try:
                address = parse_address(getattr(member, field))
            except InvalidValueError as error:
                return field, f"{error.problem}; {error.remedy}"
            if field in ("raft", "peer") and self._loopback_only and not address.is_loopback:
                return field, (
                    f"{address} is not on this machine, and without TLS between the nodes whoever reaches it could read"
                    " and write the cluster's state; give every node a certificate (`garbagetruck tls init`), or set"
                    " raft.insecure_plaintext where nobody else can reach it and access.mode is not enforce"
                )
        return None


# -- Bootstrap ---------------------------------------------------------------------------------------------------------
# This section creates the cluster in its log, and registers this node's member record.
#
# The record holds the node's addresses, version and disk id. The node is not ready until the record is up to date.
#
# Invariants:
# - A cluster is created only once. The state machine refuses a second attempt, and a node that joined never makes one.
# - A node never serves from a disk other than the recorded one, because it would have forgotten its votes and
#   acknowledgements.
#
# This code does not deal with files, or with how operations reach the leader.

REGISTER_TIMEOUT_S = 5.0
RETRY_S = 0.2
CHANGES_MAX = 2
"""The number of times that another process must change this node's member record to be recognised as a duplicate.

Such a process must be using a copy of this node's data folder.
"""


class Enrolment(ApplyListener):
    """Keeps this node's member record up to date, and detects when the node is removed. It runs on the main loop."""

    def __init__(
        self, *, settings: NodeSettings, identity: NodeIdentity, machine: Machine, gate: LevelGate, version: str
    ) -> None:
        self._gate = gate
        self._settings = settings
        self._identity = identity
        self._machine = machine
        self.record = replace(
            _build_initial_record(settings, settings.node.id),
            peer=str(settings.member.peer),
            version=version,
            disk_id=identity.disk_id,
        )
        self._waiting_logged = False
        self._was_member = False
        self._record_outdated = asyncio.Event()
        self.registered = False
        """True once `register` has confirmed, with a linearizable read, that the cluster has this node's record."""
        self._was_current = False
        self._foreign_changes = 0
        """How many times another process has changed this node's member record since this process registered it."""
        self.removed = asyncio.Event()
        """An event that is set when this node has been removed from the cluster. It is never cleared."""
        self.gone = asyncio.Event()
        """Set while the cluster has deleted this node's member record, and so does not need its vote."""

    @property
    def complete(self) -> bool:
        """True if the cluster's record of this node is up to date, apart from the role and the peer address."""
        return self._machine.cluster_id == self._identity.cluster_id and self._is_record_up_to_date()

    def build_first_batch_operations(self) -> Sequence[Operation]:
        """Return the operations that this node proposes first when it becomes the leader.

        They create the cluster and register this node, if needed. If the log already contains these operations, the
        state machine refuses the repetitions.
        """
        operations: list[Operation] = []
        if not self._machine.cluster_id and not self._identity.joined:
            ids = [each.id for each in self._settings.cluster.members]
            own = replace(self.record, peer="")
            members = tuple(own if each == own.id else _build_initial_record(self._settings, each) for each in ids)
            operations.append(CreateCluster(self._identity.cluster_id, self._identity.incarnation, members))
            operations += build_initial_settings(self._settings.cluster)
        if not self._is_record_up_to_date():
            operations.append(RegisterMember(self._build_record_to_register()))
        return operations

    async def register(self, gateway: NodeGateway) -> None:
        """Register this node's member record, and retry until the cluster has it.

        A joining node that has no record yet keeps waiting, because an operator may add it after it has started. The
        local state may hold an outdated record from an earlier run, so it is trusted only after a linearizable read.
        Raise `IdentityError` if the cluster refuses the record, or if the data folder does not match the cluster's
        state.
        """
        refusal: Refused | None = None
        while True:
            self._check_identity()
            try:
                await gateway.read(Consistency.LINEARIZABLE, timeout_s=REGISTER_TIMEOUT_S)
                if self.removed.is_set():  # a record with this id belongs to a replacement, and this node will exit
                    await asyncio.sleep(RETRY_S)
                    continue
                if self.complete:
                    self.registered = True
                    return
                self._check_identity()
                if self._identity.joined and self._get_stored_record() is None and not self._was_member:
                    refusal = None
                    self._log_registration_wait_once("this node has not been added to the cluster yet")
                    await asyncio.sleep(RETRY_S)
                    continue
                if refusal is not None:
                    raise IdentityError(f"the cluster refuses this node's member record: {refusal.message}")
                (outcome,) = await gateway.submit(
                    (RegisterMember(self._build_record_to_register()),), timeout_s=REGISTER_TIMEOUT_S
                )
                # Raise a refusal only in the next loop iteration, which first checks whether this node was removed.
                refusal = outcome if isinstance(outcome, Refused) else None
            except OperatingError as error:
                self._log_registration_wait_once(str(error))
                await asyncio.sleep(RETRY_S)

    async def keep_record_current(self, gateway: NodeGateway) -> None:
        """Register this node's record again whenever it is out of date. Return only if the cluster refuses the record.

        The record becomes out of date when someone else changes it, or when the gate opens, which allows it to
        include the peer address. Raise `CopyServed` if a process with a copy of this data folder keeps changing the
        record.
        """
        while True:
            await self._record_outdated.wait()
            if self._foreign_changes >= CHANGES_MAX:
                stored = self._get_stored_record()
                address = stored.api if stored else "nothing"
                raise CopyServed(f"the address in this node's member record keeps changing to {address}")
            try:
                (outcome,) = await gateway.submit((RegisterMember(self.record),), timeout_s=REGISTER_TIMEOUT_S)
            except OperatingError:
                await asyncio.sleep(RETRY_S)
                continue
            self._record_outdated.clear()
            if isinstance(outcome, Refused):
                _log.error("record_refused", reason=outcome.message)
                return  # a retry would be refused too, so the node continues with the outdated record

    def _log_registration_wait_once(self, reason: str) -> None:
        """Log why this node cannot register yet. Only the first call logs anything."""
        if self._waiting_logged:
            return
        self._waiting_logged = True
        if self._identity.joined and self._get_stored_record() is None:
            own = self.record
            addresses = f"--api {own.api} --http {own.http} --raft {own.raft} --peer {own.peer}"
            _log.info("waiting_to_be_let_in", do=f"garbagetruck member add {own.id} {addresses}", reason=reason)
        else:
            _log.info("waiting_for_the_cluster", reason=reason)

    def _check_identity(self) -> None:
        """Raise `IdentityError` if the state is another cluster's, or records another data folder for this node.

        The data folder is not checked if this node joined an existing cluster.
        """
        machine = self._machine
        identity = self._identity
        if not machine.cluster_id:
            return
        if machine.cluster_id != identity.cluster_id:
            raise IdentityError(
                f"the log is that of cluster {machine.cluster_id}, and this folder belongs to {identity.cluster_id};"
                " name the right folder in node.data_dir"
            )
        stored = self._get_stored_record()
        # A node that joined may be replaying entries from a time when its id belonged to another disk. So its disk id
        # is checked by the leader, not here.
        if stored is not None and stored.disk_id not in ("", identity.disk_id) and not identity.joined:
            raise IdentityError(
                f"the cluster knows node {identity.node_id} with disk {stored.disk_id}, but this folder has the disk id"
                f" {identity.disk_id}; bring the old folder back, or take the node out of the cluster and add a new one"
            )

    # -- ApplyListener -------------------------------------------------------------------------------------------------

    @override
    def on_restored(self) -> None:
        self.on_progress()

    @override
    def on_status(self, status: LogStatus) -> None:
        if status.removed:
            self.removed.set()

    @override
    def on_progress(self) -> None:
        """Check whether this node's member record has changed or disappeared.

        If the record disappears, the node was removed, even if it never became a voter. The exception is while the log
        is being replayed, because a later entry may add the node again with the same data folder.
        """
        stored = self._get_stored_record()
        if stored is not None and stored.disk_id == self._identity.disk_id:
            self._was_member = True
            self.gone.clear()
            current = replace(stored, role=self.record.role) == self.record
            self._count_foreign_changes(stored, current=current)
            if not current and (self.registered or stored.peer != self.record.peer) and self._gate.is_open():
                self._record_outdated.set()
        elif self._was_member:
            self.gone.set()
            if self.registered:
                self.removed.set()

    def _count_foreign_changes(self, stored: MemberRecord, *, current: bool) -> None:
        """Count changes that others make to this node's record, which suggest that a copy of its data folder is in use.

        The count is reset while the node is not a voter, because a change can be legitimate then. An operator who
        cancels the node's removal may spell its addresses differently.
        """
        if stored.role is not MemberRole.VOTER:
            self._foreign_changes = 0
        if self.registered and self._was_current and not current:
            self._foreign_changes += 1
            _log.warning("record_changed", api=stored.api, http=stored.http, raft=stored.raft, peer=stored.peer)
        self._was_current = current

    def _get_stored_record(self) -> MemberRecord | None:
        return self._machine.member(self.record.id)

    def _is_record_up_to_date(self) -> bool:
        stored = self._get_stored_record()
        return stored is not None and replace(stored, role=self.record.role, peer=self.record.peer) == self.record

    def _build_record_to_register(self) -> MemberRecord:
        """Return this node's member record. It lacks the peer address until the gate opens, so any level accepts it."""
        return self.record if self._gate.is_open() else replace(self.record, peer="")


def _build_initial_record(settings: NodeSettings, node_id: str) -> MemberRecord:
    """Return the initial record of a configured member, which has no version or disk id yet.

    It has this node's feature level, so that a founder that has not started yet does not hold a new cluster back.
    """
    own = next(each for each in settings.cluster.members if each.id == node_id)
    level = settings.node.feature_level
    return MemberRecord(
        node_id, str(own.api), str(own.http), str(own.raft), version="", disk_id="", feature_level=level
    )
