"""`Pauses`, which tells a surveyor that cleanups were paused or resumed since a survey began."""

from collections.abc import Iterable

from garbagetruck.cluster.machine.machine import Machine


class Pauses:
    """It listens to no entry, so `look` must be called several times a second."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._changes = 0
        """How often the whole cluster was paused or resumed. It is odd while the cluster is paused."""

    def look(self) -> None:
        self._changes += self._machine.cleanups_paused != self._changes % 2

    def describe(self, namespaces: Iterable[str]) -> object:
        """Return a value that changes with each pause and its end. A namespace gets a new revision with both."""
        self.look()
        return self._changes, [each and each.revision for each in map(self._machine.namespace, namespaces)]
