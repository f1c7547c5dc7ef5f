"""Order files, through which a chaos run injects faults into a node or worker process.

An order is a short text, such as `slow 0.1`, that names the fault to apply. One file holds the current order. The
process appends a line to a second file for each effect that the order had. If there is no order file, there is no
fault. A reader always sees a complete order. The effects of earlier orders never count for the current order. Any
thread may use this module.
"""

from pathlib import Path

from garbagetruck.base.children import python

NODE = "garbagetruck.chaos.processes.node"


def fault_request_file_paths(folder: Path, node_id: str) -> tuple[Path, Path, Path]:
    """Return the paths of the three files through which a test requests a node's disk, clock and thread faults."""
    return folder / f"{node_id}.disk", folder / f"{node_id}.clocks", folder / f"{node_id}.threads"


def build_node_command(folder: Path, node_id: str, plug_ins: Path, config: Path) -> tuple[str, ...]:
    """Return the command that starts a node with fault injection.

    The node reads fault requests from files in `folder`.
    """
    orders = map(str, fault_request_file_paths(folder, node_id))
    return (*python(), "-m", NODE, *orders, str(plug_ins), "--config", str(config))


class Orders:
    """Two files shared by a test and a child process: one requests a fault (the *order*), and one logs its effects."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._effects_path = path.with_name(path.name + ".bites")

    # -- the driver's side ---------------------------------------------------------------------------------------------

    def write_order(self, order: str) -> None:
        """Request a new fault, and clear the effects of the previous one.

        The write is atomic, as the node may be reading.
        """
        self._effects_path.unlink(missing_ok=True)
        unfinished = self._path.with_name(self._path.name + ".new")
        unfinished.write_text(order, encoding="utf-8")
        unfinished.replace(self._path)

    def end_fault_and_read_effects(self) -> list[str]:
        """End the fault by deleting the file that requests it, and return the effects that the process logged."""
        self._path.unlink(missing_ok=True)
        return self.read_effects()

    def read_effects(self) -> list[str]:
        """Return the lines that the process has logged so far about the effects of the latest requested fault."""
        return self._effects_path.read_text(encoding="utf-8").splitlines() if self._effects_path.exists() else []

    # -- the node's side -----------------------------------------------------------------------------------------------

    def read_requested_fault(self) -> list[str]:
        """Return the requested fault split into words, such as `["slow", "0.1"]`, or an empty list if there is none."""
        try:
            return self._path.read_text(encoding="utf-8").split()
        except FileNotFoundError:
            return []

    def record_effect(self, what: str) -> None:
        """Log that the requested fault has had an effect, so that the test can verify this."""
        with self._effects_path.open("a", encoding="utf-8") as stream:
            stream.write(what + "\n")
