"""Creates, starts and stops the clients of a run.

Every run has five or six clients. Some runs add a fleet that is cut off, an importer, a custodian, a keeper, or an
outage of the store. In some, a client with lists of cleanups or with denied renewals takes an ordinary one's place.
"""

from collections.abc import Callable, Sequence
from typing import TypeVar

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.clients import FOUND, Client, Importer, ResourceOperator
from garbagetruck.chaos.simulator.fleet import FLEET_BRAKE, GRACE_MS, MEMBERS, OWN_BRAKE, Fleet, FleetClient
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.policy_clients import DeniedClient, KeepingClient, ListClient
from garbagetruck.chaos.simulator.raft.host import DRIFT_PPM_MAX
from garbagetruck.chaos.simulator.rpc import Port
from garbagetruck.chaos.simulator.store import ObjectStore, Outage
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, BrakeSettings, FleetSettings

CLIENTS = ("c1", "c2", "c3", "c4", "c5", "c6")
FLEET, IMPORTS, CUSTODIAN, OUTAGE = "fleet", "imports", "custodian", "outage"
LISTS, DENIED, KEEPS = "lists", "denied", "keeps"
SHARES = {LISTS: 0.4, DENIED: 0.4, KEEPS: 0.6, FLEET: 0.3, IMPORTS: 0.3, CUSTODIAN: 0.4, OUTAGE: 0.2}
"""The share of runs that have each, unless faults are named."""
BEGIN_NS = 1_200 * NS_PER_MS
KEYS = ("a", "b", "b/inner", "c", "d/x", "d/y", "e", "f", "g", "h")
"""All clients lease these. `b` contains `b/inner`, so the two never have owners at the same time."""

ClientT = TypeVar("ClientT", bound=Client)


class Services:
    """`faults` are the requested kinds, and `clocks` belong to the six ordinary clients."""

    def __init__(
        self,
        *,
        world: World,
        network: Network,
        port: Port,
        oracle: Oracle,
        store: ObjectStore,
        clocks: dict[str, ProcessClock],
        applied: Callable[[], int],
        term: Callable[[], int],
        faults: Sequence[str],
    ) -> None:
        self._world = world
        self._network = network
        self._port = port
        self._oracle = oracle
        self._store = store
        self._clocks = clocks
        self._chance = world.random("services")
        drawn = {kind for kind, share in SHARES.items() if world.random(kind).happens(share)}
        self._kinds = drawn if not faults else {*faults} & {*SHARES}
        if OUTAGE in self._kinds:
            self._kinds = {*self._kinds, IMPORTS}  # so that there is a backlog
        self._many = self._chance.happens(0.5)
        """The fleet has several small namespaces, not one."""
        self._fleet: Fleet | None = None
        self._outage = Outage(world, network, store, applied, term)
        self.clients: list[Client] = []

    @property
    def brakes(self) -> dict[str, BrakeSettings]:
        """The brake settings of the fleet's namespaces."""
        if FLEET not in self._kinds:
            return {}
        return dict.fromkeys(("fleet-1", "fleet-2", "fleet-3") if self._many else ("fleet",), OWN_BRAKE)

    @property
    def graces_ms(self) -> dict[str, int]:
        return dict.fromkeys(self.brakes, GRACE_MS)

    @property
    def fleet_brake(self) -> FleetSettings | None:
        """The settings of the fleet's brake. It is off when a namespace's brake is under test."""
        return None if FLEET not in self._kinds else FLEET_BRAKE if self._many else FleetSettings(enabled=False)

    def start(self, quit_ms: int) -> None:
        """Let all of them begin. From `quit_ms` on they stop."""
        special = [client for kind, client in ((LISTS, ListClient), (DENIED, DeniedClient)) if kind in self._kinds]
        names = CLIENTS[:-1] if LISTS in self._kinds else CLIENTS  # that pays for the elections between steps
        self.clients = [self._make(special.pop() if special else Client, name, KEYS) for name in names]
        if IMPORTS in self._kinds:
            for key in FOUND:
                self._store.write(key, 1)
                self._oracle.foreign.add(key)
            self.clients.append(self._make(Importer, "importer", FOUND))
        if CUSTODIAN in self._kinds:
            self.clients.append(self._make(ResourceOperator, "custodian", KEYS))
        if KEEPS in self._kinds:
            self.clients.append(self._make(KeepingClient, "keeper", ()))
        if FLEET in self._kinds:
            self._make_fleet(quit_ms)
        if OUTAGE in self._kinds:
            self._outage.schedule()
        for client in self.clients:
            self._world.after(BEGIN_NS, client.start)
            self._world.after(quit_ms * NS_PER_MS, client.stop)

    @property
    def tried(self) -> int:
        """How many attempts failed during the store's outage."""
        return self._outage.tried

    def told(self) -> str:
        """Describe the optional clients for the run's summary."""
        promised = 0 if self._fleet is None else self._fleet.promised
        special = {client.name: client.granted for client in self.clients if client.name not in CLIENTS + MEMBERS}
        others = "".join(f" {name}={granted}" for name, granted in special.items())
        denied = sum(each.lifetime.denied for each in self._oracle.model.by_lease.values())
        return f"promised={promised} denied={denied} tried={self.tried}{others}"

    def _make_fleet(self, quit_ms: int) -> None:
        names = sorted(self.brakes)
        members: list[FleetClient] = []
        keys: list[str] = []
        for position, name in enumerate(MEMBERS):
            own = (f"fleet/{name}/a", f"fleet/{name}/b")
            members.append(self._make(FleetClient, name, own, names[position % len(names)]))
            keys.extend(own)
        self.clients.extend(members)
        self._fleet = Fleet(self._world, self._network, self._oracle, members, keys)
        self._fleet.schedule(quit_ms)

    def _make(self, kind: type[ClientT], name: str, keys: Sequence[str], namespace: str = DEFAULT_NAMESPACE) -> ClientT:
        return kind(
            world=self._world,
            name=name,
            port=self._port,
            oracle=self._oracle,
            store=self._store,
            process=Process(self._world, name, self._clocks.get(name) or self._clock()),
            keys=keys,
            namespace=namespace,
        )

    def _clock(self) -> ProcessClock:
        drift_ppm = self._chance.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX)
        return ProcessClock(self._world, offset_ns=self._chance.randrange(1_000) * NS_PER_S, drift_ppm=drift_ppm)
