"""The situations. A row's steps are counted from 0: entering the block, each call, and leaving it."""

from functools import cache
from itertools import product
from typing import NamedTuple

from tests.support.sizes import pairwise

CLIENTS = ("with", "async with", "node")
ENTRIES = {
    "new_file": "temp_file",
    "new_dir": "temp_dir",
    "fallback_file": "temp_file with fallback",
    "fallback_dir": "temp_dir with fallback",
    "fallback_part": "use of a file in the program's own temp_dir with fallback",
    "use_path": "use of a file whose maker is still in its block",
    "use_part": "use of a file in a folder whose maker is still in its block",
    "use_kept": "use of a kept file",
    "use_untracked": "use of a file that the cluster never knew",
    "use_ticket": "use of a file's ticket",
    "use_ticket_dir": "use of a folder's ticket",
    "use_ticket_kept": "use of the ticket of a file that was kept afterwards",
}
METHODS = ("keep", "keep_as", "hand_over", "end_ticket")
MISTAKES = ("keep_as_bucket", "keep_as_leased", "remove")
"""Two destinations that are refused, and a program that deletes its thing itself."""
RARE = ("keep_as_within", "keep_as_folder", "keep_as_mount")
"""Destinations in a leased folder, at an existing folder, and on another mount. They are tried alone."""
FAULTS = {
    "lost_answer": "The cluster carries out each write of the step, but its first answer is lost.",
    "no_answer": "The cluster carries out the step's writes, but no answer arrives in time.",
    "no_request": "None of the step's writes arrives in time.",
    "outage": "The cluster has no leader during the step. The client knows that, and has fail_fast.",
    "expiry": "The program was cut off until its session expired. No cleanup has run meanwhile.",
    "loss": "The same, but whatever had no other lease has been deleted.",
    "silent_close": "The program was cut off until an operator ended the wait for it. No cleanup has run meanwhile.",
    "others_leave": "The maker leaves its block, and another receiver of the same message ends the ticket.",
    "reader": "Another program begins to use the thing, until after the block.",
    "alarm": "The node was restarted, and its disk is nearly full from then on.",
    "restore": "The cluster was restored from a backup of the time before the block.",
}
TIMINGS = {
    "in_turn": "Each call is awaited before the next.",
    "at_once": "The calls are given to one `gather` or `Promise.all`, whose results are all looked at.",
    "not_awaited": "The last call lacks its `await`.",
    "in_background": "The last call runs in a task, for which the program waits only after the block.",
}


class Row(NamedTuple):
    enter: str
    calls: tuple[str, ...]
    leave: str
    timing: str = "in_turn"
    fault: str = ""
    at: int = -1
    """The step before which the fault strikes."""
    client: str = ""


def situations(kind):
    """The rows of one fault or timing."""
    calls = METHODS if kind in FAULTS else METHODS + MISTAKES
    sequences = [each for count in range(3) for each in product(calls, repeat=count)]
    sequences += [(each,) for each in RARE if kind == "in_turn"]
    for enter, sequence, leave in product(ENTRIES, sequences, ("completes", "raises")):
        if kind in FAULTS and (leave == "completes" or len(sequence) < 2):
            yield from (Row(enter, sequence, leave, fault=kind, at=at) for at in range(len(sequence) + 2))
        elif (
            (kind == "at_once" and len(sequence) == 2 and "remove" not in sequence)
            or kind == "in_turn"
            or (kind in {"not_awaited", "in_background"} and sequence[-1:] not in {(), ("remove",)})
        ):
            yield Row(enter, sequence, leave, kind)


def pairs_of(kind):
    """The rows of one fault or timing, from a sample in which every two values of the table meet."""
    return [row for row in _sample_pairwise(kind in FAULTS) if (row.fault or row.timing) == kind]


@cache
def _sample_pairwise(has_fault):
    """The columns are the fault or timing, the entry, the two calls, the way to leave, and the fault's step."""
    rows = {}
    for kind in FAULTS if has_fault else TIMINGS:
        for row in situations(kind):
            first, second = (*row.calls, "", "")[:2]
            rows[kind, row.enter, first, second, row.leave, row.at] = row
    columns = [sorted(set(column)) for column in zip(*rows, strict=True)]
    return [rows[each] for each in pairwise(*columns, allowed=lambda *values: values in rows)]


def for_each_client(rows):
    """Under `with`, calls can only take turns."""
    pairs = product(rows, CLIENTS)
    return [row._replace(client=each) for row, each in pairs if each != "with" or row.timing == "in_turn"]
