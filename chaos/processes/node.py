"""The entry point of a chaos node, whose disk, clocks and threads can be made to fail. It exits with its parent.

The arguments are `DISK CLOCKS THREADS PLUG_INS [arguments of a node]`. The first three are files through which the test
switches faults on (see the `orders` module). `PLUG_INS` is a folder of handler plug-ins. A normal node has no setting
that enables these faults.
"""

import signal
import sys
from pathlib import Path

from garbagetruck.chaos.processes.clocks import UnreliableClocks
from garbagetruck.chaos.processes.disk import UnreliableDisk
from garbagetruck.chaos.processes.lifetime import end_with_parent
from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.chaos.processes.threads import UnreliableThreads
from garbagetruck.cluster.node.__main__ import main as run_node


def main() -> int:
    """Run the node, and return the exit code."""
    # SIGKILL is needed because a suspended node would not react to SIGTERM.
    end_with_parent(signal.SIGKILL)
    disk = UnreliableDisk(Path(sys.argv.pop(1)))
    clocks = UnreliableClocks(Orders(Path(sys.argv.pop(1))))
    threads = UnreliableThreads(Orders(Path(sys.argv.pop(1))))
    sys.path.append(sys.argv.pop(1))
    clocks.install()
    return run_node(disk, threads.clocks(clocks.clocks()))


if __name__ == "__main__":
    sys.exit(main())
