"""Orders to a chaos node: one file holds the current order, and a second gets a line for each effect.

Without an order file there is no fault. A reader always sees a whole order. Effects of earlier orders never count for
the current one. Any thread may use this.
"""

from pathlib import Path

from garbagetruck.base.children import python

NODE = "garbagetruck.chaos.processes.node"


def orders_of(folder: Path, node_id: str) -> tuple[Path, Path, Path]:
    """Return the orders for a node's disk, clocks and threads in `folder`."""
    return folder / f"{node_id}.disk", folder / f"{node_id}.clocks", folder / f"{node_id}.threads"


def command_of(folder: Path, node_id: str, plug_ins: Path, config: Path) -> tuple[str, ...]:
    """Return the command that starts a node with its orders in `folder`."""
    orders = map(str, orders_of(folder, node_id))
    return (*python(), "-m", NODE, *orders, str(plug_ins), "--config", str(config))


class Orders:
    """Both ends of the files at `path`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._bites = path.with_name(path.name + ".bites")

    # -- the driver's side ---------------------------------------------------------------------------------------------

    def give(self, order: str) -> None:
        """Write the order atomically, because the node reads it all the time."""
        self._bites.unlink(missing_ok=True)
        unfinished = self._path.with_name(self._path.name + ".new")
        unfinished.write_text(order, encoding="utf-8")
        unfinished.replace(self._path)

    def take_back(self) -> list[str]:
        """End the fault, and return its effects."""
        self._path.unlink(missing_ok=True)
        return self.effects()

    def effects(self) -> list[str]:
        """Return the effects of the last order so far."""
        return self._bites.read_text(encoding="utf-8").splitlines() if self._bites.exists() else []

    # -- the node's side -----------------------------------------------------------------------------------------------

    def words(self) -> list[str]:
        """Return the current order, split at spaces; empty without one."""
        try:
            return self._path.read_text(encoding="utf-8").split()
        except FileNotFoundError:
            return []

    def bit(self, what: str) -> None:
        """Record an effect."""
        with self._bites.open("a", encoding="utf-8") as stream:
            stream.write(what + "\n")
