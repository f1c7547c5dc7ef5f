"""The composition root, which builds a node's components and connects them. It does not start them.

The real process, the simulator and `garbagetruck.testing` all build their nodes here, and differ only in the `World`
that they pass. The components get their clocks, randomness, threads and network from that `World`, and report fatal
errors to its `on_fatal`.

This module must not depend on the order of starting and stopping (`running`), or on signals and exit codes
(`lifecycle`).
"""

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace

import garbagetruck
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.api.call import ApiLimits, Backend
from garbagetruck.cluster.api.server import ApiServer
from garbagetruck.cluster.backup.archiving.archiver import (
    Archiver,
    IncarnationKeeper,
    SnapshotCopier,
    StorageConfirmation,
)
from garbagetruck.cluster.backup.archiving.history_reader import HistoryReader
from garbagetruck.cluster.backup.archiving.recorder import GAP_WAIT_S, Recorder
from garbagetruck.cluster.backup.archiving.service import NodeSnapshots, SnapshotFiles, StorageService
from garbagetruck.cluster.backup.storage_setup import format_storage_location
from garbagetruck.cluster.cleanup.adapters import (
    PROPOSAL_TIMEOUT_S,
    NodeLedger,
    RegistryResolver,
    build_node_registry,
    collect_disk_usage,
)
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.references.service import NodeReferences
from garbagetruck.cluster.cleanup.reloading import HandlerReloader
from garbagetruck.cluster.cleanup.root_watch import RootWatch
from garbagetruck.cluster.cleanup.store_watch import StoreWatch
from garbagetruck.cluster.cleanup.workers.calls import RELAYED_MAX, NodeWorkerCalls
from garbagetruck.cluster.config.checks import api_tls_settings, raft_settings, retention_policy
from garbagetruck.cluster.config.executor import GROUP_MAX, ExecutorSettings
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings, StorageSection
from garbagetruck.cluster.config.tables import MemberSettings
from garbagetruck.cluster.gateway import WorkerCalls
from garbagetruck.cluster.members.address_book import MemberAddresses
from garbagetruck.cluster.members.directory import (
    MemberDirectory,
    MemberFinder,
    list_members_to_dial,
    to_wire_addresses,
)
from garbagetruck.cluster.members.identity import DataFolder, NodeIdentity
from garbagetruck.cluster.members.membership import Enrolment, MembershipDriver, SettingsMemberCheck
from garbagetruck.cluster.node.health import ClockWatch, Health, LeadershipLogger, MajorityWatch, NodeStatusBoard
from garbagetruck.cluster.node.incarnations import list_incarnation_warnings
from garbagetruck.cluster.node.memory import MemoryAlarm
from garbagetruck.cluster.node.world import World, make_id_generator
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.cluster.raft.connections import TOO_OLD
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from garbagetruck.cluster.raft.snapshots.format import Snapshots
from garbagetruck.cluster.raft.storage import Storage as Folder
from garbagetruck.cluster.replication.applier import Applier
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.cluster.replication.commit_queue import CommitQueue, Proposer
from garbagetruck.cluster.replication.digests import NOTED_AFTER_ENTRIES, DigestWatch
from garbagetruck.cluster.replication.leadership import BackgroundProposal, LeaderDefaults, Leadership
from garbagetruck.cluster.replication.level_gate import LevelGate
from garbagetruck.cluster.replication.machine_snapshots import MachineSnapshots
from garbagetruck.cluster.replication.peers.forwarding import Forwarder, ForwardHandler, MessageBounds
from garbagetruck.cluster.replication.peers.mesh import MemberDisks, PeerMesh
from garbagetruck.cluster.replication.submit import NodeGateway
from garbagetruck.cluster.status import NodeRole, NodeStatus
from garbagetruck.cluster.turns import TurnBudget
from garbagetruck.storage.protocol import Storage
lazy from garbagetruck.cluster.observe.http import HttpServer  # a test cluster has no HTTP server

FORWARDS_OUTSTANDING_MAX = 4_096
"""The most forwarded requests that may be in flight between two nodes. Further requests fail with `Overloaded`."""
FORWARD_BYTES_MAX = 2 * 1024 * 1024
LAST_AUTHORITY = "client-authority.pem"
"""The name of the file in the data folder that holds a copy of the client CAs that this node trusted last."""
HISTORY_BACKLOG_SHARE = 1 / 8
"""The memory limit for unwritten history, as a fraction of `storage.archive_backlog_bytes_max`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """Internal intervals that are not configurable.

    The simulator shortens them, so that they occur in a 30-second run.
    """

    digest_after_entries: int = NOTED_AFTER_ENTRIES
    observe_timeout_ms: int = ExecutorSettings().observe_timeout_ms
    rest_ms: int = ExecutorSettings().rest_ms
    history_gap_wait_s: float = GAP_WAIT_S


class Core:
    """The central components of a node: the Raft log, the state machine, the commit queue and leadership."""

    def __init__(
        self,
        settings: NodeSettings,
        identity: NodeIdentity,
        world: World,
        tuning: Tuning,
        *,
        status: Callable[[], NodeStatus],
        low_on_memory: Callable[[], frozenset[str]],
    ) -> None:
        self._low_on_memory = low_on_memory
        self.budget = TurnBudget(world.clocks.monotonic_ns)
        self.access = _build_access_control(settings, world)
        self.machine = world.make_machine(level=settings.node.feature_level)
        self.metrics = NodeMetrics(status, self.machine)
        self.applier = Applier(
            machine=self.machine,
            monotonic_ns=world.clocks.monotonic_ns,
            on_fatal=world.on_fatal,
            meter=self.metrics.log.apply_seconds.observe,
            skip={each.index: each.checksum for each in settings.node.skip_entries},
        )
        self.directory = MemberDirectory(
            node_id=identity.node_id,
            machine=self.machine,
            applied_index=lambda: self.applier.applied_index,
            configured=[_to_member_addresses(each) for each in settings.cluster.members],
            saved=world.address_book.load(),
            book=world.address_book,
            run_blocking=world.threads.run_blocking,
        )
        self._build_log(settings, identity, world)
        self.gate = LevelGate(
            machine=self.machine,
            has_caught_up=lambda: self.enrolment.registered,
            has_refused_old_member=lambda: TOO_OLD in self.log.refusals,
        )
        self.enrolment: Enrolment = Enrolment(
            settings=settings, identity=identity, machine=self.machine, gate=self.gate, version=garbagetruck.__version__
        )
        self._build_leadership(settings, identity, world, tuning)

    def _build_log(self, settings: NodeSettings, identity: NodeIdentity, world: World) -> None:
        own = RaftMember(identity.node_id, str(settings.raft_listen))

        def to_raft_members(places: Sequence[MemberAddresses]) -> list[RaftMember]:
            return list_members_to_dial(
                own, places, lambda each: each.raft, settings.node.raft_routes, self.directory.disks
            )

        folder = DataFolder(settings.node.data_dir)
        self.log = world.make_replica(
            identity=_to_raft_identity(identity),
            members=to_raft_members(self.directory.places),
            founders=None if identity.joined else [each.id for each in settings.cluster.members],
            folder=folder.raft,
            settings=_build_raft_settings(settings),
            thread_factory=world.threads.make,
            monotonic_ns=world.clocks.monotonic_ns,
            random=world.random,
            snapshots=Snapshots(
                MachineSnapshots(self.machine, self.applier, world.threads.snapshots, self.budget.call_after_pause),
                world.threads.snapshots,
            ),
            disk=world.disk,
            network=world.raft_network,
        )
        self.cursor = self.log.cursor
        self.snapshots_folder = Folder(folder.raft, world.read_only_disk).snapshots_folder
        self.directory.add_listener(lambda places: self.log.set_members(to_raft_members(places)))

    def _build_leadership(self, settings: NodeSettings, identity: NodeIdentity, world: World, tuning: Tuning) -> None:
        self.clock = world.make_clock(
            monotonic_ns=world.clocks.monotonic_ns,
            step_ms=settings.clock.step_ms,
            drift_ppm=settings.clock.drift_ppm_max,
        )
        proposer = Proposer(
            node_id=identity.node_id,
            log=self.log,
            random=world.random,
            wall_clock_time_to_log=lambda at_ms: self.machine.wall_clock_time_to_log_ms(at_ms, world.clocks.wall_ms()),
        )
        self.queue = CommitQueue(
            proposer=proposer,
            now_ms=self.clock.now_ms,
            bounds=settings.queue,
            on_fatal=world.on_fatal,
            meter=lambda: _start_stopwatch(world.clocks.monotonic_ns, self.metrics.log.commit_seconds.observe),
            low_on_space=lambda: self.log.status.low_on_space,
            low_on_memory=self._low_on_memory,
            not_enabled=self.machine.check_feature_level,
            call_after_pause=self.budget.call_after_pause,
        )
        self.leadership = Leadership(
            node_id=identity.node_id,
            log=self.log,
            machine=self.machine,
            proposer=proposer,
            clock=self.clock,
            queue=self.queue,
            settings=settings.clock,
            clients_can_connect=lambda: (
                self.access.certificate_valid and not self.access.history.unreported_removed_authorities
            ),
            is_gate_open=self.gate.is_open,
            monotonic_ns=world.clocks.monotonic_ns,
            on_fatal=world.on_fatal,
        )
        self.leadership.add_first_batch_source(self.enrolment.build_first_batch_operations)
        self.digests = DigestWatch(
            node_id=identity.node_id,
            machine=self.machine,
            applied_index=lambda: self.applier.applied_index,
            leading=self.leadership,
            queue=self.queue,
            monotonic_ns=world.clocks.monotonic_ns,
            on_fatal=world.on_fatal,
            noted_after_entries=tuning.digest_after_entries,
        )
        proposal = BackgroundProposal(monotonic_ns=world.clocks.monotonic_ns, on_fatal=world.on_fatal)
        self.defaults = LeaderDefaults(
            machine=self.machine, leading=self.leadership, queue=self.queue, clock=self.clock, proposal=proposal
        )


class NodeParts:
    """All components of a node, except for the gRPC and HTTP servers.

    The constructor reads the address book. It raises `IdentityError` if that file is damaged, and `ValueError` if the
    settings conflict with it.
    """

    def __init__(self, settings: NodeSettings, identity: NodeIdentity, world: World, tuning: Tuning) -> None:
        self.settings = settings
        self._incarnation_warnings = list_incarnation_warnings(settings, identity)
        self.setting_warnings: tuple[str, ...] = ()
        """The warnings about settings without effect, which `IneffectiveSettingsWatch` keeps up to date."""
        self.identity = identity
        self.world = world
        self.core = core = Core(
            settings, identity, world, tuning, status=self.status, low_on_memory=lambda: self.mesh.low_on_memory
        )
        self.storage = _build_storage_service(settings, core, world, tuning)
        self._build_cleanup_components(settings, identity, core, world, tuning)
        self._build_peer_components(settings, identity, core, world)
        self._build_gateway(identity, core)
        self.memory = MemoryAlarm(
            world.memory, core.machine, world.clocks.monotonic_ns, self.mesh.announce_memory_alarm
        )
        self.majority_watch = MajorityWatch(
            node_id=identity.node_id,
            status=lambda: core.log.status,
            data_dir=settings.node.data_dir,
            monotonic_ns=world.clocks.monotonic_ns,
        )
        core.leadership.add_election_observers(LeadershipLogger(), self.membership)
        core.leadership.add_observers(self.executor)
        # Listeners are called in order. The digest check comes first, so that no listener acts on a diverged state.
        first = (core.digests, self.references, core.leadership, core.defaults, self.ledger)
        core.applier.add_listeners(
            *first, core.metrics.log, core.enrolment, core.directory, self.membership, self.memory
        )
        self.clock_watch = ClockWatch(core.leadership, world.clocks.monotonic_ns)
        if world.make_clock is ClusterClock:  # the clock of a test cluster does not follow real time
            core.applier.add_listeners(self.clock_watch)

    def status(self) -> NodeStatus:
        """Return this node's status, from memory.

        The state digest is left as 0, because the cost of computing it grows with the number of holders.
        """
        core = self.core
        node_id = self.identity.node_id
        storage = self.storage
        log = core.log.status
        leading = core.leadership.leading
        role = NodeRole.FOLLOWER if log.role is Role.FOLLOWER else NodeRole.CANDIDATE
        refusals = {"raft": core.log.refusals, "peer": self.mesh.refusals}
        handlers = self.executor.listing.list_statuses() if leading else ()
        recorder = None if storage is None else storage.recorder
        history_warnings = recorder.warnings() if leading and recorder is not None else ()
        return NodeStatus(
            node_id=node_id,
            role=NodeRole.LEADER if core.leadership.is_elected else role,
            term=log.term,
            applied_index=core.applier.applied_index,
            commit_index=log.commit_index,
            version=garbagetruck.__version__,
            digest=0,
            clock_ms=core.leadership.clock_ms(),
            storage_low=node_id in log.low_on_space,
            membership_waits=self.membership.waits,
            archive_waits=storage.format_lag_warning() if leading and storage is not None else "",
            cleanups_held=core.digests.holds_cleanups,
            leader_id=log.leader or "",
            voters_apart=tuple(sorted(log.voters - log.connected - {node_id})) if leading else (),
            unknown_handlers=tuple(sorted(self.executor.unknown_handlers.items())) if leading else (),
            disabled_handlers=tuple(sorted((name, str(why)) for name, why in self.world.handlers.disabled.items())),
            disabled_reasons=tuple(sorted(self.world.handlers.disabled_reasons.items())),
            absent_workers=tuple((each.name, each.waiting_for_worker) for each in handlers if each.waiting_for_worker),
            discarding_handlers=self.executor.listing.list_discarding_handlers() if leading else (),
            places=tuple(self.references.list_places()),
            handlers=handlers,
            memory_low=self.memory.is_on,
            access=core.access.status(),
            stores=tuple((name, self.world.handlers.get_usable_stores(name)) for name in self.world.handlers.names),
            handlers_digest=self._handlers_digest(),
            handlers_problem=self.world.handlers.problem,
            handlers_reason=self.world.handlers.problem_reason or "",
            memory_bytes=self.memory.resident_bytes,
            memory_limit_bytes=self.memory.limit_bytes,
            disk_free_bytes=core.log.free_bytes,
            history_warnings=(*history_warnings, *self._incarnation_warnings, *self.setting_warnings),
            spaces=collect_disk_usage(self.world.handlers),
            clock_speed=self.clock_watch.speed,
            failures=self.board.routine_failures,
            cluster_id=self.identity.cluster_id,
            last_index=log.last_index,
            operations_waiting=core.queue.waiting_operations,
            batches_in_flight=core.queue.batches_in_flight,
            peers_connected=len(log.connected),
            feature_level=core.machine.level,
            digest_agreed_index=core.digests.agreed_index,
            digest_differences=core.digests.differences,
            not_ready=self.health.reasons_not_ready(),
            is_replaying=not core.enrolment.registered,
            archive=None if storage is None else storage.facts(),
            history=None if recorder is None else recorder.facts(),
            refusals={(kind, cause): count for kind, causes in refusals.items() for cause, count in causes.items()},
        )

    def _handlers_digest(self) -> str:
        """Return the digest of this node's handler configuration, or "" while members run different versions.

        During an upgrade, nodes and alerts would mistake another version's digest for a different configuration.
        """
        has_mixed_versions = any(
            each.version not in ("", garbagetruck.__version__) for each in self.core.machine.members()
        )
        return "" if has_mixed_versions else self.world.handlers.digest

    def _build_cleanup_components(
        self, settings: NodeSettings, identity: NodeIdentity, core: Core, world: World, tuning: Tuning
    ) -> None:
        self.ledger = NodeLedger(
            machine=core.machine,
            queue=core.queue,
            leadership=core.leadership,
            clock=core.clock,
            proved_within_ms=settings.raft.election_timeout_ms_max,
            held=lambda: core.digests.holds_cleanups or (self.storage is not None and self.storage.holds_cleanups),
        )
        self.references = NodeReferences(
            registry=world.handlers,
            machine=core.machine,
            ledger=self.ledger,
            submit=lambda operation: self.gateway.submit((operation,), timeout_s=PROPOSAL_TIMEOUT_S),
            leads=lambda: core.leadership.leading,
            has_caught_up=lambda: core.enrolment.registered,
            run_blocking=world.threads.run_blocking,
            boottime_ns=world.clocks.boottime_ns,
            run_job=world.run_job,
        )
        self.executor = CleanupExecutor(
            node_id=identity.node_id,
            ledger=self.ledger,
            registry=world.handlers,
            settings=ExecutorSettings(
                slots_max=settings.cleanup.slots_max,
                file_attempts_max=0 if settings.cleanup.slots else GROUP_MAX,
                attempt_timeout_ms=settings.cleanup.attempt_timeout_ms,
                observe_timeout_ms=tuning.observe_timeout_ms,
                rest_ms=tuning.rest_ms,
                breaker=settings.cleanup.breaker,
            ),
            monotonic_ns=world.clocks.boottime_ns,
            random=world.random,
            on_fatal=world.on_fatal,
            meter=core.metrics.cleanups,
            surveyors=self.references.surveyors,
        )
        self.root_watch = RootWatch(
            cluster_id=identity.cluster_id,
            registry=world.handlers,
            machine=core.machine,
            leadership=core.leadership,
            queue=core.queue,
            applied_index=lambda: core.applier.applied_index,
            run_blocking=world.threads.run_blocking,
            boottime_ns=world.clocks.boottime_ns,
            wall_ms=world.clocks.wall_ms,
        )

    def _build_peer_components(self, settings: NodeSettings, identity: NodeIdentity, core: Core, world: World) -> None:
        own = RaftMember(identity.node_id, str(settings.peer_listen))

        def to_peer_members(places: Sequence[MemberAddresses]) -> list[RaftMember]:
            return list_members_to_dial(
                own, places, lambda each: each.peer, settings.node.peer_routes, core.directory.disks
            )

        self.mesh = PeerMesh(
            identity=_to_raft_identity(identity),
            members=to_peer_members(core.directory.places),
            disks=MemberDisks(core.machine.members),
            settings=_build_raft_settings(settings),
            # Each relayed worker may have two requests in flight: its Poll, and the notice that it has disconnected.
            outstanding_max=FORWARDS_OUTSTANDING_MAX + 2 * RELAYED_MAX,
            monotonic_ns=world.clocks.monotonic_ns,
            random=world.random,
            on_fatal=world.on_fatal,
            network=world.peer_network,
        )
        core.directory.add_listener(lambda places: self.mesh.set_members(to_peer_members(places)))
        self.membership = MembershipDriver(
            node_id=identity.node_id,
            log=core.log,
            machine=core.machine,
            queue=core.queue,
            leadership=core.leadership,
            peers=self.mesh,
            on_fatal=world.on_fatal,
        )
        self.finder = MemberFinder(
            status=lambda: core.log.status,
            connected=lambda: self.mesh.connected,
            peers=self.mesh,
            directory=core.directory,
        )
        bounds = MessageBounds(settings.queue.batch_operations_max, FORWARD_BYTES_MAX, FORWARDS_OUTSTANDING_MAX)
        self.forwarder = Forwarder(link=self.mesh, bounds=bounds, on_fatal=world.on_fatal)
        files = SnapshotFiles(core.cursor, core.snapshots_folder, world.threads.run_blocking)
        self.snapshots = NodeSnapshots(
            node_id=identity.node_id, service=self.storage, peers=self.forwarder, files=files
        )
        self.forward_handler = ForwardHandler(
            queue=core.queue,
            leadership=core.leadership,
            api_addresses=core.directory.api_addresses,
            on_report=core.digests.on_forwarded_report,
            take_snapshot=self.snapshots.create_local_snapshot,
            serve_work=lambda request: self._own_worker_calls.serve_relayed(request),  # noqa: PLW0108 - it is set later
        )

    def _build_gateway(self, identity: NodeIdentity, core: Core) -> None:
        self.gateway = NodeGateway(
            node_id=identity.node_id,
            log=core.log,
            machine=core.machine,
            applier=core.applier,
            queue=core.queue,
            leadership=core.leadership,
            forwarder=self.forwarder,
            api_addresses=core.directory.api_addresses,
            meter=core.metrics.log.count_failed_proposal,
        )
        self._own_worker_calls: NodeWorkerCalls = NodeWorkerCalls(
            node_id=identity.node_id,
            machine=core.machine,
            executor=self.executor,
            leadership=core.leadership,
            gateway=self.gateway,
            mesh=self.mesh,
        )
        self.worker_calls: WorkerCalls = self._own_worker_calls
        core.digests.set_report_gateway(self.gateway)
        self.board = board = NodeStatusBoard(identity.node_id, self.status, core.machine, self.mesh, core.log)
        self.health = Health(
            core.log,
            core.applier,
            core.enrolment,
            core.gate,
            lambda node: node == identity.node_id or node in self.mesh.connected,
        )
        self.store_watch = StoreWatch(
            registry=self.world.handlers,
            machine=core.machine,
            peers=self.board,
            leading=core.leadership,
            queue=core.queue,
            on_spelled=core.access.update_stores,
        )
        self.mesh.set_request_handlers(
            self.forward_handler.handle,
            board.local_status,
            lambda: to_wire_addresses(core.directory.places),
            board.run_health_checks,
        )


def build_api_server(node: NodeParts) -> ApiServer:
    """Build the node's gRPC server."""
    settings = node.settings
    core = node.core
    world = node.world
    # gRPC applies its connection limit to each port separately, so the total is divided among the ports.
    connections_max = world.connections_max // len(settings.client_listeners)
    backend = Backend(
        gateway=node.gateway,
        machine=core.machine,
        cleanups=RegistryResolver(world.handlers),
        peers=node.board,
        streams=node.mesh,
        workers=node.worker_calls,
        members=SettingsMemberCheck(settings),
        snapshots=node.snapshots,
        history=None if node.storage is None else HistoryReader(node.storage.get_open_history),
        references=node.references,
        access=core.access,
        budget=core.budget,
        draw_id=make_id_generator(world.random),
        limits=ApiLimits(**asdict(settings.api), connections_max=connections_max),
        has_caught_up=lambda: core.enrolment.registered,
        reason_not_serving=core.gate.reason_closed,
    )
    return ApiServer(str(settings.api_listen), backend, core.metrics.calls, lambda: node.health.ready)


def build_http_server(node: NodeParts, api: ApiServer) -> HttpServer:
    """Build the node's HTTP server for metrics, health checks and the console."""
    settings = node.settings
    address = settings.http_listen
    tls = settings.api_tls
    return HttpServer(
        address.host,
        address.port,
        node.status,
        node.core.machine,
        node.core.metrics,
        invoke=api.invoke,
        access=node.core.access,
        hosts=(settings.member.http.host, *settings.console.hosts),
        tls=(tls.certificate, tls.key) if tls.certificate and tls.key else None,
        console_needs_tls=settings.console.tls,
    )


def build_handler_reloader(node: NodeParts, loaded: LoadedSettings) -> HandlerReloader:
    """Build the component that reloads the handlers when the configuration files of `loaded` change."""
    threads = node.world.threads
    joined = node.identity.joined
    return HandlerReloader(
        loaded,
        node.world.handlers,
        make_registry=lambda settings: build_node_registry(
            settings, run_blocking=threads.run_blocking, make_thread=threads.make, joined=joined
        ),
        gateway=node.gateway,
        budget=node.core.budget,
        run_blocking=threads.run_blocking,
    )


def _build_access_control(settings: NodeSettings, world: World) -> Access:
    watched = "tls_certificate", "tls_client_certificate", "tls_authority"
    others = {f"raft.{key}": getattr(settings.raft, key) for key in watched}
    return Access(
        mode=Mode(settings.access.mode),
        own_user_only=settings.access.mode != "enforce" and not settings.access.insecure,
        grants=settings.access.grants,
        tls=api_tls_settings(settings),
        other_certificates={key: path for key, path in others.items() if path is not None},
        last_authority=settings.node.data_dir / LAST_AUTHORITY,
        history=settings.node.data_dir / "access-history.json",
        wall_ms=world.clocks.wall_ms,
    )


def _build_raft_settings(settings: NodeSettings) -> RaftSettings:
    """Return the settings of the Raft port and the peer port. Grants do not apply there, so they open neither."""
    is_open = settings.raft.insecure_plaintext or (settings.access.insecure and settings.access.mode != "enforce")
    return replace(raft_settings(settings), serves_other_users=is_open)


def _start_stopwatch(monotonic_ns: Callable[[], int], observe: Callable[[float], None]) -> Callable[[], None]:
    """Start a timer, and return a function that passes the elapsed seconds to `observe`."""
    began_ns = monotonic_ns()
    return lambda: observe((monotonic_ns() - began_ns) / NS_PER_S)


def _to_member_addresses(member: MemberSettings) -> MemberAddresses:
    return MemberAddresses(member.id, str(member.api), str(member.http), str(member.raft), str(member.peer))


def _to_raft_identity(identity: NodeIdentity) -> Identity:
    """Return the identity that this node presents in the handshake with its peers."""
    return Identity(identity.cluster_id, identity.node_id, identity.disk_id, identity.incarnation)


def _build_storage_service(settings: NodeSettings, core: Core, world: World, tuning: Tuning) -> StorageService | None:
    """Build the service that copies the log, snapshots and history to the storage.

    Return None if there is no storage.
    """
    section = settings.storage
    storage = world.storage
    cursor = core.cursor
    wall_ms = world.clocks.wall_ms
    if storage is None:
        return None
    keeper = IncarnationKeeper(
        node_id=settings.node.id,
        machine=core.machine,
        queue=core.queue,
        storage=storage,
        random=world.random,
        now_ms=core.clock.now_ms,
        confirmation=StorageConfirmation(section.cleanups_pause_after_ms, world.clocks.boottime_ns),
    )
    copier = SnapshotCopier(
        node_id=settings.node.id,
        storage=storage,
        cursor=cursor,
        folder=core.snapshots_folder,
        executor=world.threads.storage,
        retention=retention_policy(section),
        random=world.random,
        wall_ms=wall_ms,
        pause_reason=lambda: keeper.pause_reason,
        disk=world.read_only_disk,
    )
    archiver = Archiver(
        storage=storage,
        keeper=keeper,
        cursor=cursor,
        copier=copier,
        interval_s=section.archive_interval_ms / 1_000,
        backlog_bytes_max=section.archive_backlog_bytes_max,
        monotonic_ns=world.clocks.monotonic_ns,
        wall_ms=wall_ms,
    )
    core.leadership.add_observers(archiver)
    return StorageService(
        archiver,
        format_storage_location(section),
        recorder=_build_history_recorder(section, storage, core, world, tuning),
        snapshot_interval_s=section.snapshot_interval_ms / 1_000,
        random=world.random,
        monotonic_ns=world.clocks.monotonic_ns,
    )


def _build_history_recorder(
    section: StorageSection, storage: Storage, core: Core, world: World, tuning: Tuning
) -> Recorder | None:
    """Build the recorder that writes the cleanup history to the storage. Return None if the history is disabled."""
    if not section.history_retention_ms:
        return None
    recorder = Recorder(
        storage=storage,
        machine=core.machine,
        applied_index=lambda: core.applier.applied_index,
        is_leading=lambda: core.leadership.leading,
        knows_leader=lambda: core.log.status.leader is not None,
        interval_s=section.archive_interval_ms / 1_000,
        gap_wait_s=tuning.history_gap_wait_s,
        retention_ms=section.history_retention_ms,
        backlog_bytes_max=int(section.archive_backlog_bytes_max * HISTORY_BACKLOG_SHARE),
        monotonic_ns=world.clocks.monotonic_ns,
        wall_ms=world.clocks.wall_ms,
    )
    core.applier.add_listeners(recorder)
    return recorder
