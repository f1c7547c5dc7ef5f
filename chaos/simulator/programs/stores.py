"""The application's store, the wrong stores that a misconfigured node may find instead, and each node's handlers.

A *place* is the store location in a handler's configuration. A wrong store has the same keys as the application's
store, as a copy would, but nothing may ever be deleted in it (I16).
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import ClassVar, override

from garbagetruck.base.object_stores import S3
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.programs.channels import is_serving_client_call
from garbagetruck.chaos.simulator.store import STORE, ObjectStore, StoreHandler
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.handlers.interface import Store, WrongStore
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.records import CleanupSpec

DATABASE = "database"
"""The name of the handler for database rows. It may keep a row instead of deleting it, and is never misconfigured."""
ROW = ".row"
"""The suffix of the keys that the database's handler cleans."""
OWN = "own"
"""The id of the application's store."""
OTHER = "other"
"""The id of a wrong store, and also the configured location that leads to that store."""
NONE = "none"
"""The store id that stands for an empty mount point."""
RELOAD_S = 0.5
SCHEME = S3.scheme
BUCKET = S3.url_start + STORE
ROOTS = (TemporaryRoot(location=BUCKET, parameters={}),)
"""The locations in which `temp_file` and `use` work. These functions see the simulated store as an S3 bucket."""


def key_of_target(target: str) -> str:
    """Return the object key in a cleanup target.

    A target consists of a scheme, the handler's name and the key. An S3 target also has the bucket before the key.
    """
    slashes_before_key = 3 if target.startswith(f"{SCHEME}:") else 2
    return target.split("/", slashes_before_key)[-1]


class BucketRegistry(HandlerRegistry):
    """A registry that adds `path` to S3-style cleanups, since simulated handlers and workers read only `path`."""

    @override
    def resolve_cleanup(self, name: str, parameters: Mapping[str, str]) -> CleanupSpec:
        key = parameters.get("key") or parameters.get("prefix", "").removesuffix("/")
        return super().resolve_cleanup(name, {"path": key, **parameters})


class Stores:
    """The stores of a run, and the handler configuration of each node.

    Faults change `places`, `mistakes` and `mounted`, and running nodes pick up the changes.
    """

    def __init__(self, world: World, network: Network, own: ObjectStore) -> None:
        self.world = world
        self.network = network
        self.own = own
        other = ObjectStore(world, lambda thing, *_: world.fail(f"I16: {thing} was deleted in the wrong store"))
        other.objects = own.objects
        self.by_id = {OWN: own, OTHER: other, NONE: ObjectStore(world, lambda *_: None)}
        self.places = {STORE: "first", DATABASE: DATABASE}
        """The correct store location of each handler, by handler name."""
        self.mistakes: dict[str, dict[str, str]] = {}
        """The wrong store locations of individual nodes, by node and handler. An empty location removes the handler."""
        self.mounted: dict[str, str] = {}
        """By node name, the id of a wrong store that is mounted where that node expects the application's store."""
        self.has_lacked_handler = False
        self.names = [STORE]
        """The handler names that programs may use in the cleanups of their files."""

    def start_handlers(self, node: SimulatedNode) -> HandlerRegistry:
        """Build the handlers of a starting node, and the task that reloads them when the configuration changes."""
        places = self._configured_store_locations(node)
        node.process.loop.start(self._reload_on_change(node, places))
        return self._build_registry(node, places)

    def _configured_store_locations(self, node: SimulatedNode) -> dict[str, str]:
        """Return the store location of each handler that the node is currently configured with."""
        configured = self.places | self.mistakes.get(node.name, {})
        return {name: place for name, place in configured.items() if place}

    def _build_registry(self, node: SimulatedNode, places: Mapping[str, str]) -> HandlerRegistry:
        settings = [HandlerSettings(name=name, kind=STORE, options={"place": place}) for name, place in places.items()]
        return BucketRegistry([Registered(each, PlacedHandler(self, node, each)) for each in settings])

    async def _reload_on_change(self, node: SimulatedNode, places: Mapping[str, str]) -> None:
        """Poll the node's handler configuration, and reload the handlers whenever it has changed."""

        async def accept_any_change() -> None:
            """Accept every change of the handlers, as a restart would."""

        while True:
            await asyncio.sleep(RELOAD_S)
            if node.is_listening and (wanted := self._configured_store_locations(node)) != places:
                with suppress(HandlerSettingsError):
                    await node.parts.world.handlers.replace_handlers(
                        self._build_registry(node, wanted), accept_any_change
                    )
                    self.world.note(f"{node.name} has reloaded its handlers: {wanted}")
                    places = wanted


class PlacedHandler(StoreHandler):
    """A handler that deletes in whichever store its node finds at the configured location.

    Its targets contain the handler's name, but not the location.
    """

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
        found = self._current_store_id()
        if found == NONE:
            raise OSError(f"no store is mounted at {self._place}")
        self._identified = found
        return {STORE: DATABASE if self._name == DATABASE else found}

    @override
    def _select_store(self) -> ObjectStore:
        found = self._current_store_id()
        if self._identified not in (None, found):
            raise WrongStore(
                f"the store at {self._place} is not the one that this handler found there when it last checked the"
                " store's identity"
            )
        if self._name == STORE and not is_serving_client_call():
            self._store.on_request()
        return self._stores.by_id[found]

    def _current_store_id(self) -> str:
        """Return the id of the store that this node currently finds at the handler's location."""
        if self._name == DATABASE:
            return OWN
        return OTHER if self._place == OTHER else self._stores.mounted.get(self._process.name, OWN)
