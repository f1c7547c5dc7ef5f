"""The application's store, the stores that a node may see in its place, and the handlers of each node.

Nothing may ever be deleted in another store (I16). It has the same keys as the application's, as a copy would.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import ClassVar

from typing_extensions import override

from garbagetruck.base.roots import BUCKET_SCHEME, TemporaryRoot
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.programs.channels import is_in_call
from garbagetruck.chaos.simulator.store import STORE, ObjectStore, StoreHandler
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.handlers.interface import Store, WrongStore
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.model import CleanupSpec

DATABASE, ROW = "database", ".row"
"""The handler that may keep, and how the keys of its things end. Its store has no faults."""
OWN, OTHER, NONE = "own", "other", "none"
"""The ids of stores. The last stands for an empty mount point, and the one before is also a place."""
RELOAD_S = 0.5
SCHEME = "s3"
BUCKET = BUCKET_SCHEME + STORE
ROOTS = (TemporaryRoot(location=BUCKET, parameters={}),)
"""To `temp_file` and `use`, the application's store is a bucket."""


def thing_at(target: str) -> str:
    """Each target has a scheme, its handler's name, and the key. That of a bucket has the bucket before the key."""
    return target.split("/", 3 if target.startswith(f"{SCHEME}:") else 2)[-1]


class BucketRegistry(HandlerRegistry):
    """Gives each cleanup in the bucket the `path` by which simulated handlers and workers know a thing."""

    @override
    def resolve_cleanup(self, name: str, parameters: Mapping[str, str]) -> CleanupSpec:
        key = parameters.get("key") or parameters.get("prefix", "").removesuffix("/")
        return super().resolve_cleanup(name, {"path": key, **parameters})


class Stores:
    """Faults change `places`, `mistakes` and `mounted`. Running nodes follow."""

    def __init__(self, world: World, network: Network, own: ObjectStore) -> None:
        self.world = world
        self.network = network
        self.own = own
        other = ObjectStore(world, lambda thing, *_: world.fail(f"I16: {thing} was deleted in another store"))
        other.objects = own.objects
        self.by_id = {OWN: own, OTHER: other, NONE: ObjectStore(world, lambda *_: None)}
        self.places = {STORE: "first", DATABASE: DATABASE}
        """The place of each handler, as all nodes should have it."""
        self.mistakes: dict[str, dict[str, str]] = {}
        """The places that single nodes have instead. With an empty one, the node lacks the handler."""
        self.mounted: dict[str, str] = {}
        """The store that single nodes find at the right place."""
        self.has_lacked_handler = False
        self.names = [STORE]
        """The names by which programs call the handler of their files."""

    def start_handlers(self, node: SimulatedNode) -> HandlerRegistry:
        """Make the handlers of a node that starts, and have it follow its configuration."""
        places = self._places_of(node)
        node.process.loop.start(self._follow(node, places))
        return self._registry(node, places)

    def _places_of(self, node: SimulatedNode) -> dict[str, str]:
        return {name: place for name, place in (self.places | self.mistakes.get(node.name, {})).items() if place}

    def _registry(self, node: SimulatedNode, places: Mapping[str, str]) -> HandlerRegistry:
        settings = [HandlerSettings(name=name, kind=STORE, options={"place": place}) for name, place in places.items()]
        return BucketRegistry([Registered(each, PlacedHandler(self, node, each)) for each in settings])

    async def _follow(self, node: SimulatedNode, places: Mapping[str, str]) -> None:
        async def check() -> None:
            """Allow every change, as a restart does."""

        while True:
            await asyncio.sleep(RELOAD_S)
            if node.is_listening and (wanted := self._places_of(node)) != places:
                with suppress(HandlerSettingsError):
                    await node.parts.world.handlers.change_to(self._registry(node, wanted), check)
                    self.world.note(f"{node.name} has reloaded its handlers: {wanted}")
                    places = wanted


class PlacedHandler(StoreHandler):
    """Cleans in the store that its node finds at its place. Its targets have its name, and not its place."""

    scheme: ClassVar[str] = SCHEME

    def __init__(self, stores: Stores, node: SimulatedNode, settings: HandlerSettings) -> None:
        world = stores.world
        network = stores.network
        super().__init__(name=settings.name, world=world, network=network, process=node.process, store=stores.own)
        self._stores = stores
        self._name = settings.name
        self._place = str(settings.options["place"])
        self._prefix = f"{SCHEME}:/{settings.name}/{STORE}"
        self._identified: str | None = None

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return f"{self._prefix}/{parameters['path']}"

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return () if self._name == DATABASE else ROOTS

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._name == DATABASE

    @override
    def list_stores(self) -> Sequence[Store]:
        return [Store(STORE, self._place, self._prefix)]

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        if (found := self._found()) == NONE:
            raise OSError(f"no store is mounted at {self._place}")
        self._identified = found
        return {STORE: DATABASE if self._name == DATABASE else found}

    @override
    def _reach(self) -> ObjectStore:
        if self._identified not in (None, found := self._found()):
            raise WrongStore(f"the store at {self._place} is not the one that was identified")
        if self._name == STORE and not is_in_call():
            self._store.on_asked()
        return self._stores.by_id[found]

    def _found(self) -> str:
        if self._name == DATABASE:
            return OWN
        return OTHER if self._place == OTHER else self._stores.mounted.get(self._process.name, OWN)
