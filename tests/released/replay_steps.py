"""Applies a history with the code on `PYTHONPATH`, which may be that of any release. It imports nothing of the tests.

It reads a list of histories, each a list of (verb, argument). It writes where the code lies, and for each history the
digest after every step and the chunks of a snapshot at the end. Both are MessagePack.
"""

import sys
from importlib import import_module
from pathlib import Path

import msgspec

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.state import State

# The module that writes snapshots has had three names.
WRITER = next(
    each for each in ("snapshots", "capture", "snapshot") if any(Path(restoring.__file__).parent.glob(f"{each}*"))
)
snapshots = import_module(f"garbagetruck.cluster.machine.{WRITER}")


def replay(steps):
    state, digests = State(), []
    machine = Machine(state)
    for verb, argument in steps:
        if verb == "apply":
            machine.apply(argument)
        else:
            restoring.begin_incarnation(state, msgspec.json.decode(argument, type=restoring.Succession))
        digests.append(machine.digest())
    return digests, list(snapshots.write(state, 1, 1))


if __name__ == "__main__":
    histories = msgspec.msgpack.decode(sys.stdin.buffer.read())
    sys.stdout.buffer.write(msgspec.msgpack.encode((restoring.__file__, [replay(each) for each in histories])))
