"""The queries about settings."""

from garbagetruck.cluster.machine.records import Bounds, Namespace
from garbagetruck.cluster.machine.state.reader import StateReader


class SettingQueries(StateReader):
    """The questions about what operators have set: namespaces, limits and the pause."""

    def namespaces(self) -> tuple[Namespace, ...]:
        return tuple(sorted(self._state.namespaces.values(), key=lambda namespace: namespace.name))

    def namespace(self, name: str) -> Namespace | None:
        return self._state.namespaces.get(name)

    @property
    def bounds(self) -> Bounds:
        return self._state.bounds

    @property
    def history_mib_max(self) -> int:
        return self._state.history_mib_max

    @property
    def stories_ms_max(self) -> int:
        """How long the records of ended leases, sessions and cleanups are kept, or 0 if no maximum age is set."""
        return self._state.stories_ms_max

    @property
    def cleanups_paused(self) -> bool:
        return self._state.cleanups_paused

    @property
    def resume_count(self) -> int:
        """A number that grows when a pause of the whole cluster ends. It differs between nodes."""
        return self._state.resume_count

    @property
    def cleanups_pause_reason(self) -> str:
        return self._state.cleanups_pause_reason
