"""Pinned logs: histories of the machine, with its digest after each entry.

A log is text. A line at the margin is a step, and the indented lines below it are what the step gave:

    history                 begin again with an empty machine
    apply BATCH             one log entry: its MessagePack, written as JSON
    skip [INDEX, CHECKSUM]  an entry that an operator had skipped
    restore SUCCESSION      begin the next incarnation
    snapshot                take a snapshot; each of its chunks follows

`python tests/released/logs.py FILE...` runs the steps of each file, and writes their results into it. The logs in a
release's folder were written so by that release's code, and are never written again. `write` begins a new log.
"""

import lzma
import sys
import zlib
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import codec
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.state import State

LOGS = sorted(Path(__file__).parent.glob("*/logs/*.log*"))
WEIGHED_FROM_LEVEL = 7
CHUNK_PREFIX_BYTES = 8


class Step(NamedTuple):
    line: int
    verb: str
    argument: str
    results: list[str]

    @property
    def payload(self):
        return msgspec.msgpack.encode(msgspec.json.decode(self.argument))


def histories(path):
    """The steps of each history in a log."""
    found = []
    with _opened(path, "rt") as lines:
        for number, line in enumerate(lines, 1):
            verb, _, argument = line.rstrip("\n").partition(" ")
            if verb == "history":
                found.append([])
            elif line.startswith(" "):
                found[-1][-1].results.append(line.strip())
            elif verb not in ("", "#"):
                found[-1].append(Step(number, verb, argument, []))
    return found


class Replay:
    """One machine, which takes the steps of a history."""

    def __init__(self):
        self.state = State()
        self.machine = Machine(self.state)
        self._weights = {}

    def take(self, step):
        """The lines that the step gives."""
        if step.verb == "snapshot":
            return [f"chunk {_json(_plain(each.encoded()))}" for each in iter(self.machine.capture(1).part, None)]
        seen, results = self.state.event_index, []
        if step.verb == "apply":
            applied = self.machine.apply(step.payload)
            outcomes = [applied.refused] if applied.refused else applied.outcomes
            results += [f"outcomes {' '.join(map(_named, outcomes))}"] if outcomes else []
        elif step.verb == "skip":
            self.machine.skip(*msgspec.json.decode(step.argument))
        else:
            restoring.begin_incarnation(self.state, msgspec.json.decode(step.argument, type=restoring.Succession))
        results += [f"event {_json(_without_empty_end(each))}" for each in self.state.events if each.index > seen]
        return [*results, *self._changed_weights(), f"digest {self.machine.digest():016x}"]

    def _changed_weights(self):
        for name in ("ended_leases", "tombstones", "deletions", "chronicles"):
            weight = getattr(self.state, name).size_bytes if self.state.level_used >= WEIGHED_FROM_LEVEL else 0
            if weight != self._weights.get(name, 0):
                self._weights[name] = weight
                yield f"weight {name} {weight}"


def write(path, *drivers):
    """Write a log with one history for each `MachineDriver`: its entries, and a snapshot at their end."""
    steps = [[Step(0, "apply", _json(msgspec.msgpack.decode(each)), []) for each in one.payloads] for one in drivers]
    rewrite(Path(path), [[*each, Step(0, "snapshot", "", [])] for each in steps])


def rewrite(path, all_histories):
    lines = []
    for history in all_histories:
        replay = Replay()
        lines += ["", "history"]
        for step in history:
            if step.verb == "apply" and (operations := codec.decode_batch(step.payload).operations):
                lines.append(f"# {', '.join(dict.fromkeys(type(each).__name__ for each in operations))}")
            lines += [f"{step.verb} {step.argument}".rstrip(), *(f"  {each}" for each in replay.take(step))]
    path.parent.mkdir(parents=True, exist_ok=True)
    with _opened(path, "wt") as file:
        file.writelines(f"{each}\n" for each in lines[1:])


def _opened(path, mode):
    return (lzma.open if path.suffix == ".xz" else open)(path, mode, encoding="utf-8")


def _json(value):
    return msgspec.json.encode(value).decode()


def _plain(chunk):
    return msgspec.msgpack.decode(zlib.decompress(chunk[CHUNK_PREFIX_BYTES:]))


def _named(outcome):
    """A refusal's message is not stored, so it is not pinned."""
    return outcome.reason.value if isinstance(outcome, Refused) else type(outcome).__name__


def _without_empty_end(event):
    fields = list(astuple(event))
    while not fields[-1]:
        fields.pop()
    return fields


if __name__ == "__main__":
    for each in map(Path, sys.argv[1:]):
        rewrite(each, histories(each))
