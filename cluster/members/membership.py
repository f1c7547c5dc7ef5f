"""Changes Raft's voters to match the member records while this node leads, and checks new members' addresses.

One change runs at a time. A learner is promoted once it has a disk, is connected and has caught up. A leaving member
loses its vote, after handing over leadership if it leads. `SettleMember` then completes the record.

Invariants: the next step follows from the records and Raft's configuration alone, so a new leader continues where the
last one stopped. Every retry follows a pause. `waits` says why a change is stalled.

Must not know: how Raft changes its voters, or who asked for the change.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import structlog
from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.base.backoff import Backoff
from garbagetruck.cluster.config.checks import allows_remote_members
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.values import InvalidValueError, parse_address
from garbagetruck.cluster.errors import OperatingError, TransferFailed
from garbagetruck.cluster.fatal import CopyServed, Tasks
from garbagetruck.cluster.gateway import Consistency, MemberCheck, PeerUnreachable
from garbagetruck.cluster.machine import features
from garbagetruck.cluster.machine.features import member_level
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import MemberRecord, MemberRole
from garbagetruck.cluster.machine.operations import CreateCluster, Operation, RegisterMember, SettleMember
from garbagetruck.cluster.machine.outcomes import Refused
from garbagetruck.cluster.members.founding import first_settings
from garbagetruck.cluster.members.identity import IdentityError, NodeIdentity
from garbagetruck.cluster.raft.errors import ChangeRefused, ChangeUnknown, LogStopped, NotLeader
from garbagetruck.cluster.raft.log import AddVoter, LogStatus, RemoveVoter, ReplicatedLog, SealVoters
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import Leadership, LeadershipObserver
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.submit import NodeGateway

PAUSE_S_MIN = 0.1
PAUSE_S_MAX = 5.0
"""The longest wait before a step that failed is tried again, while nothing changes."""
TRANSFER_PAUSE_S_MAX = 60.0
"""The same for handing leadership over, since each attempt stops the cluster for a moment."""
SETTLE_TIMEOUT_S = 5.0
REMOVAL_APPLIED_S_MAX = 2.0
"""How long the leader waits for a removed node to apply its removal."""
REMOVAL_POLL_S = 0.1

_log = structlog.get_logger(__name__)


@dataclass(kw_only=True, eq=False)
class MembershipDriver(LeadershipObserver, ApplyListener):
    """Runs on the node's main loop, only while this node leads. `on_fatal` ends the node when it dies of a bug."""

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
        """Why a membership change is stalled, as a sentence; empty if none is, or this node does not lead."""

    async def stop(self) -> None:
        """End what runs. Idempotent."""
        self.stopped_leading(0)
        await self._transfers.stop()
        await self._driving.wait()

    # -- triggers ------------------------------------------------------------------------------------------------------

    @override
    def started_leading(self, epoch: int) -> None:
        self._driving.start(self._drive(epoch), f"membership-{epoch}")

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

    async def _drive(self, epoch: int) -> None:
        pauses = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while True:
            self._woken.clear()
            member = self._changing_member()
            if member is None:
                self.waits = ""
                await self._woken.wait()
            elif reason := await self._advance(member, epoch):
                self.waits = f"{member.id} {'leaves' if member.role is MemberRole.LEAVING else 'joins'}: {reason}"
                try:
                    async with asyncio.timeout(pauses.next_s()):
                        await self._woken.wait()
                except TimeoutError:
                    continue  # nothing has changed, so the next pause is longer
            else:
                self.waits = ""
            pauses.reset()

    def _changing_member(self) -> MemberRecord | None:
        """The member that is joining or leaving. The machine allows only one."""
        return next((each for each in self.machine.members() if each.role is not MemberRole.VOTER), None)

    async def _advance(self, member: MemberRecord, epoch: int) -> str:
        """Take the next step for `member`. Returns why it failed, or an empty string."""
        votes = member.id in self.log.status.voters
        try:
            if member.role is MemberRole.LEARNER:
                if not votes:
                    return await self._promote(member, epoch)
                await self._seal(epoch)
                return await self._complete_record(member)
            if not votes:
                await self._seal(epoch)
                await self._await_removal_applied(member)
                return await self._complete_record(member)
            if member.id == self.node_id:
                return await self._hand_over()
            await self.log.change_voters(RemoveVoter(member.id), term=epoch)
        except ChangeRefused as error:
            return error.reason
        except (ChangeUnknown, NotLeader, LogStopped, OperatingError) as error:
            return str(error)
        return ""

    async def _promote(self, member: MemberRecord, epoch: int) -> str:
        if not member.disk_id or not member.version:
            return "no node has come under this name yet; unless it runs, start it with `garbagetruck serve --join`"
        level = self.machine.feature_level
        if member_level(member) < level:
            return (
                f"it has feature level {member_level(member)}, and the cluster {level}: start it with a newer version"
            )
        if member.id not in self.log.status.connected:
            return f"it is not connected to the leader, {self.node_id}; only its disk {member.disk_id} is admitted"
        await self.log.change_voters(AddVoter(member.id, member.disk_id), term=epoch)
        return ""

    async def _complete_record(self, member: MemberRecord) -> str:
        operation = SettleMember(member.id, "voter" if member.role is MemberRole.LEARNER else "gone")
        (outcome,) = await self.queue.submit((operation,), timeout_s=SETTLE_TIMEOUT_S)
        if isinstance(outcome, Refused):
            return outcome.message
        _log.info("member_settled", member=member.id, settled=operation.settled)
        return ""

    async def _seal(self, epoch: int) -> None:
        """Ensure that no restarted node counts votes by the previous configuration.

        Once the record is complete, a removed member may exit, or an old voter may be lost. Every leader seals first,
        because it cannot know how far its predecessor came or what other nodes have stored.
        """
        await self.log.change_voters(SealVoters(), term=epoch)

    async def _await_removal_applied(self, member: MemberRecord) -> None:
        """Wait briefly for a node to apply its removal, before it is disconnected."""
        index = self.log.status.commit_index
        try:
            async with asyncio.timeout(REMOVAL_APPLIED_S_MAX):
                while True:
                    heard = await self.peers.ask_status(member.id)
                    if heard.applied_index >= index:
                        return
                    await asyncio.sleep(REMOVAL_POLL_S)
        except (PeerUnreachable, TimeoutError):
            return

    async def _hand_over(self) -> str:
        """Let another leader remove this node. It needs its own task: losing leadership cancels the driver's."""
        await asyncio.shield(self._transfers.create(self._transfer(), "leaving-leader"))
        return "it is the leader, and no other node has taken over"

    async def _transfer(self) -> None:
        try:
            await asyncio.sleep(self._transfer_pauses.next_s())
            await self.leadership.transfer("")
            self._transfer_pauses.reset()
        except TransferFailed as error:
            _log.warning("leader_cannot_leave", reason=str(error))
        except OperatingError:
            self._transfer_pauses.reset()  # another node leads already


class SettingsMemberCheck(MemberCheck):
    """Refuses addresses that no node would connect to: without TLS, nodes use only loopback.

    All nodes have the same settings for this, so any of them can decide.
    """

    def __init__(self, settings: NodeSettings) -> None:
        self._loopback_only = not allows_remote_members(settings)

    @override
    def problem(self, member: MemberRecord) -> tuple[str, str] | None:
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
# Creates the cluster in its log, and registers this node's member record.
#
# The record holds addresses, version and disk. The node is not ready until it is up to date.
#
# Invariants:
# - A cluster is created once. The machine refuses a second time, and a node that joined never tries.
# - A node never serves from another disk than the recorded one: it would have forgotten its votes and acknowledgements.
#
# Must not know: files, or how operations reach the leader.

REGISTER_TIMEOUT_S = 5.0
RETRY_S = 0.2
CHANGES_MAX = 2
"""This many foreign changes of the record in a row prove a second process with this disk id."""


class Enrolment(ApplyListener):
    """Keeps this node's member record up to date, and notices its removal. Runs on the node's main loop."""

    def __init__(self, *, settings: NodeSettings, identity: NodeIdentity, machine: Machine, version: str) -> None:
        self._settings = settings
        self._identity = identity
        self._machine = machine
        self.record = replace(
            _unregistered(settings, settings.node.id),
            peer=str(settings.member.peer),
            version=version,
            disk_id=identity.disk_id,
            feature_level=settings.node.feature_level,
        )
        self._waiting_logged = False
        self._was_member = False
        self._record_outdated = asyncio.Event()
        self.registered = False
        """Whether `register` has found this node's record after a linearizable read."""
        self._was_current = False
        self._changes = 0
        """How often in a row somebody else changed this disk's record, since this process registered it."""
        self.removed = asyncio.Event()
        """Set when this node was removed from the cluster. It is never cleared."""
        self.gone = asyncio.Event()
        """Set while this node's record is gone, so that its vote is no longer needed."""

    @property
    def complete(self) -> bool:
        """Whether this node's record is up to date. The role is not compared: the leader sets it."""
        return self._machine.cluster_id == self._identity.cluster_id and self._recorded()

    def opening(self) -> Sequence[Operation]:
        """The operations for a new leader's first batch. `apply` refuses those that the log has already."""
        operations: list[Operation] = []
        if not self._machine.cluster_id and not self._identity.joined:
            ids = [each.id for each in self._settings.cluster.members]
            own = replace(self.record, peer="")
            members = tuple(own if each == own.id else _unregistered(self._settings, each) for each in ids)
            operations.append(CreateCluster(self._identity.cluster_id, self._identity.incarnation, members))
            operations += first_settings(self._settings.cluster)
        if not self._recorded():
            operations.append(RegisterMember(self._allowed_record()))
        return operations

    async def register(self, gateway: NodeGateway) -> None:
        """Retry until the cluster has this node's record. Raises `IdentityError`.

        A joining node without a record waits, since an operator may add it after its start. The local state may hold an
        outdated record from an earlier run, so it counts only after a linearizable read.
        """
        refusal: Refused | None = None
        while True:
            self._check()
            try:
                await gateway.read(Consistency.LINEARIZABLE, timeout_s=REGISTER_TIMEOUT_S)
                if self.removed.is_set():  # the record with this name is another node's; this one ends next
                    await asyncio.sleep(RETRY_S)
                    continue
                if self.complete:
                    self.registered = True
                    return
                self._check()
                if self._identity.joined and self._known() is None and not self._was_member:
                    refusal = None
                    self._log_waiting("nobody has added it yet")
                    await asyncio.sleep(RETRY_S)
                    continue
                if refusal is not None:
                    raise IdentityError(f"the cluster refuses this node's member record: {refusal.message}")
                (outcome,) = await gateway.submit(
                    (RegisterMember(self._allowed_record()),), timeout_s=REGISTER_TIMEOUT_S
                )
                refusal = outcome if isinstance(outcome, Refused) else None  # it counts if the record is still there
            except OperatingError as error:
                self._log_waiting(str(error))
                await asyncio.sleep(RETRY_S)

    async def keep(self, gateway: NodeGateway) -> None:
        """Register again when the peer address can be added, or the record was changed. Runs as long as the node.

        Raises `CopyServed` if a process with a copy of this folder keeps changing the record.
        """
        while True:
            await self._record_outdated.wait()
            if self._changes >= CHANGES_MAX:
                known = self._known()
                raise CopyServed(f"its member record keeps changing to {known.api if known else 'nothing'}")
            try:
                (outcome,) = await gateway.submit((RegisterMember(self.record),), timeout_s=REGISTER_TIMEOUT_S)
            except OperatingError:
                await asyncio.sleep(RETRY_S)
                continue
            self._record_outdated.clear()
            if isinstance(outcome, Refused):
                _log.error("record_refused", reason=outcome.message)
                return  # a retry would be refused too; the node runs without it

    def _log_waiting(self, reason: str) -> None:
        """Log once what this node waits for."""
        if self._waiting_logged:
            return
        self._waiting_logged = True
        if self._identity.joined and self._known() is None:
            own = self.record
            addresses = f"--api {own.api} --http {own.http} --raft {own.raft} --peer {own.peer}"
            _log.info("waiting_to_be_let_in", do=f"garbagetruck member add {own.id} {addresses}", reason=reason)
        else:
            _log.info("waiting_for_the_cluster", reason=reason)

    def _check(self) -> None:
        """Raise `IdentityError` if the applied state names another cluster or disk."""
        machine = self._machine
        identity = self._identity
        if not machine.cluster_id:
            return
        if machine.cluster_id != identity.cluster_id:
            raise IdentityError(
                f"the log is that of cluster {machine.cluster_id}, and this folder belongs to {identity.cluster_id};"
                " name the right folder in node.data_dir"
            )
        known = self._known()
        # A joined node may be replaying entries from when another disk had its name. The leader decides for it.
        if known is not None and known.disk_id not in ("", identity.disk_id) and not identity.joined:
            raise IdentityError(
                f"the cluster knows node {identity.node_id} with disk {known.disk_id}, and this folder is disk"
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
        """Follow this node's record. If it disappears, the node was removed, even if it never voted.

        That does not hold during replay: the node may have been added again with the same folder.
        """
        known = self._known()
        if known is not None and known.disk_id == self._identity.disk_id:
            self._was_member = True
            self.gone.clear()
            current = replace(known, role=self.record.role) == self.record
            self._count_changes(known, current=current)
            if not current and (self.registered or known.peer != self.record.peer) and self._full_records_enabled():
                self._record_outdated.set()
        elif self._was_member:
            self.gone.set()
            if self.registered:
                self.removed.set()

    def _count_changes(self, known: MemberRecord, *, current: bool) -> None:
        """Count foreign changes of this disk's record, which suggest that a copy of the folder is served.

        The count restarts for a non-voter: an operator who re-adds a leaving member may spell its addresses
        differently.
        """
        if known.role is not MemberRole.VOTER:
            self._changes = 0
        if self.registered and self._was_current and not current:
            self._changes += 1
            _log.warning("record_changed", api=known.api, http=known.http, raft=known.raft, peer=known.peer)
        self._was_current = current

    def _known(self) -> MemberRecord | None:
        return self._machine.member(self.record.id)

    def _recorded(self) -> bool:
        known = self._known()
        return known is not None and replace(known, role=self.record.role, peer=self.record.peer) == self.record

    def _allowed_record(self) -> MemberRecord:
        """This node's record, as far as the feature level allows."""
        return self.record if self._full_records_enabled() else replace(self.record, peer="")

    def _full_records_enabled(self) -> bool:
        """Whether all members, including this one, can read full records."""
        return features.for_level(min(self._machine.feature_level, self.record.feature_level)).full_member_records


def _unregistered(settings: NodeSettings, node_id: str) -> MemberRecord:
    """The record of a member that has not registered its version, disk and feature level yet."""
    own = next(each for each in settings.cluster.members if each.id == node_id)
    return MemberRecord(node_id, str(own.api), str(own.http), str(own.raft), version="", disk_id="", feature_level=0)
