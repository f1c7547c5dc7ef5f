"""A real node on which many rows are played at once. One fault strikes them all, each at its own step.

A player gets a line with its rows. It says a line at each of two gates, and at last one with what it saw. After each it
waits for a line. The receivers of tickets have a grant under which only their ticket lets them lease the thing.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import ResourceState
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.end_to_end.apps import Program
from tests.end_to_end.table.model import UNANSWERED, Outcome, outcomes
from tests.end_to_end.table.proxy import Proxy
from tests.integration.temporary.support import Node
from tests.programs import program
from tests.support.waiting import until
from tests.unit.api.callers import token

HERE = Path(__file__).parent
KINDS = {
    "invalid": ("INVALID_ARGUMENT", "RuntimeError"),
    "lost": ("LeaseLost",),
    "missing": ("ENOENT", "FileNotFoundError"),
    "exists": ("EEXIST", "FileExistsError"),
    "is_folder": ("EISDIR", "IsADirectoryError"),
    "unanswered": ("OUTCOME_UNKNOWN", "OutcomeUnknown", "outcome-unknown", "NO_LEADER"),
}
"""The model's kinds of error that the clients spell differently. The others are the API's reasons."""
TICKETS = {3_600: "entered", 7_200: "made"}
"""By their TTLs."""
CUTS = {"expiry", "loss", "silent_close"}
GOING = (ResourceState.ORPHANED, ResourceState.DUE, ResourceState.CLAIMED)


class ClosedTooLateError(AssertionError):
    """On a busy machine, every session may expire before it can be closed. Such a play has shown nothing."""


class Stage:
    def __init__(self, folder, node_project):
        self._node, self._node_project = Node(folder.resolve()), node_project
        self._running, self._others, self._proxy = ExitStack(), ExitStack(), Proxy(self._node.api)
        self._system_folder = self._node.folder / "tmp"
        self._system_folder.mkdir()

    def play(self, rows):
        """Returns what did not end as the model says. The rows have the same fault."""
        (fault,) = {row.fault for row in rows}
        with self._running, self._proxy.serving() as address, self._node.client() as self._truck, ExitStack() as stack:
            self._start("--bootstrap")
            self._truck.acquire("leased", ttl="1d", cleanup=garbagetruck.Cleanup("file", path="leased"))
            with self._others:
                rows = sorted(rows, key=lambda row: row.client == "node")
                given = [self._prepare(row, self._node.files / str(number)) for number, row in enumerate(rows)]
                if fault == "restore":
                    (self._node.folder / "backup").write_bytes(b"".join(self._truck.snapshots.save()))
                players = [*self._players(stack, address, given, fault)]
                if fault:
                    self._strike(fault, given, players)
                seen = [each for player in players for each in player.said()]
            if fault in {"expiry", "silent_close"}:
                self._truck.cleanups.resume()
            played = [(row, one | other) for row, one, other in zip(rows, given, seen, strict=True)]
            with suppress(AssertionError):  # what a client still owes goes with its heartbeats
                until(lambda: not any(self._wrong(played, fault)), 30, period_s=0.2)
                return []
            return [*self._wrong(played, fault)]

    def _start(self, *flags, **variables):
        self._running.enter_context(self._node.running(*flags, **variables))
        self._proxy.reconnect()

    def _prepare(self, row, folder):
        """What the player gets."""
        folder.mkdir()
        function, argument, owner, grant = "use", folder / "untracked", "", "app"
        if row.enter.startswith(("new", "fallback")):
            function = "temp_file" if row.enter.endswith("file") else "temp_dir"
            argument = folder
        elif row.enter == "use_untracked":
            argument.write_text("content")
        else:
            with ExitStack() as stack:
                make = self._truck.temp_dir if row.enter.endswith(("dir", "part")) else self._truck.temp_file
                made = (self._others if row.enter in {"use_path", "use_part"} else stack).enter_context(
                    make(folder, ttl=600)
                )
                argument, owner = _content_of(made.path), str(made)
                argument.write_text("content")
                if row.enter.startswith("use_ticket"):
                    argument, grant = made.hand_over("1h"), "consumer"
                if row.enter.endswith("kept"):
                    made.keep()
        if not row.enter.endswith("dir"):
            (folder / "result").write_text("old")
        leased = self._node.files / "leased"
        names = {"keep_as": folder / "result", "keep_as_leased": leased, "keep_as_within": leased / "x"}
        names |= {"keep_as_folder": self._node.files, "keep_as_bucket": "s3://b/k", "keep_as_mount": "/proc/x"}
        fields = {"function": function, "argument": argument, "grant": grant, "owner": owner, "destinations": names}
        return row._asdict() | fields | {"unanswered_at": row.at if row.fault in UNANSWERED else -1}

    def _players(self, stack, address, given, fault):
        ttl_s = 6 if fault in CUTS else 10
        terms = {"endpoints": address, "ttl_s": ttl_s, "tokens": {each: token(each) for each in ("app", "consumer")}}
        terms["fail_fast"] = fault == "outage"
        node = [program("node"), shutil.copy(HERE / "play.mjs", self._node_project)]
        for is_node, command in ((False, [sys.executable, HERE / "play.py"]), (True, node)):
            player = stack.enter_context(Program(command, env=os.environ | {"TMPDIR": str(self._system_folder)}))
            player.tell(terms | {"rows": [row for row in given if (row["client"] == "node") == is_node]})
            yield player

    # -- Faults --------------------------------------------------------------------------------------------------------

    def _strike(self, fault, given, players):
        for each in players:
            each.said()
        if fault in CUTS:
            self._cut_off(fault)
        elif fault == "reader":
            for row in (each for each in given if each["at"]):
                self._begin_reading(row)
        elif fault == "others_leave":
            self._others.close()
            for ticket in (row["argument"] for row in given if row["grant"] == "consumer"):
                with self._truck.use(ticket, ttl=600) as received:
                    received.end_ticket()
            until(self._is_idle)
        elif fault == "alarm":
            self._running.close()
            self._start(GARBAGETRUCK_RAFT_FREE_BYTES_ALARM=str(1 << 40))
        elif fault == "restore":
            self._running.close()
            shutil.rmtree(self._node.folder / "up/n1")
            flags = ("--config", self._node.config, "--yes", "--from", self._node.folder / "backup")
            subprocess.run([*GARBAGETRUCK, "snapshot", "restore", *flags], check=True)
            self._start()
        else:
            self._proxy.fault = fault
        for each in players:
            each.tell()
        for each in players:
            each.said()
        assert self._proxy.struck or not self._proxy.fault, "the fault did not bite"
        self._proxy.fault = ""
        for each in players:
            each.tell()

    def _begin_reading(self, row):
        is_private = row["enter"].startswith("fallback")
        for path in _things_of(row):
            with pytest.raises(garbagetruck.InvalidArgument) if is_private else nullcontext():
                self._others.enter_context(self._truck.use(path, ttl=600))

    def _cut_off(self, fault):
        def sessions():
            return [each for each in self._truck.sessions.list() if not each.holder.startswith("temp@")]

        assert sessions(), "the fault did not bite"
        self._truck.cleanups.pause(reason="the table")
        self._proxy.fault = "cut"
        if fault == "silent_close":
            self._close_when_silent(sessions)
        else:
            self._proxy.reconnect()
        until(lambda: not sessions())
        if fault == "loss":
            for each in [*self._truck.resources.list(states=GOING)]:
                self._truck.cleanups.now(each.name, reason="despite its lock")
            self._truck.cleanups.resume()
            until(self._is_idle)
        self._proxy.fault = ""

    def _close_when_silent(self, sessions):
        """The streams end only after the heartbeats, so that their end does not look like an exit."""

        def are_silent():
            printed = " ".join(each.go_on or "" for each in self._truck.status().cleanup.held_back)
            return all(each.id in printed for each in sessions() if each.lease_count)

        def are_closed():
            for each in sessions():
                with suppress(garbagetruck.Refused):
                    closed.append(self._truck.sessions.close(each.id, if_silent=True))
            return not sessions()

        closed = []
        until(are_silent, period_s=0.2)
        self._proxy.reconnect()
        until(are_closed, period_s=0.2)
        if not any(closed):
            raise ClosedTooLateError("the fault did not bite")

    # -- Afterwards ----------------------------------------------------------------------------------------------------

    def _is_idle(self):
        return not [*self._truck.resources.list(states=GOING)]

    def _wrong(self, played, fault):
        """A restore leaves all cleanups waiting. Otherwise the disk counts only when none is left to do."""
        leases = [each for each in self._truck.list_leases() if each.resource != "leased"]
        yield from (f"{each} is left" for each in leases if each.ttl not in TICKETS)
        yield from (f"{each} is left" for each in self._system_folder.iterdir())
        if fault != "restore":
            until(self._is_idle)
            yield from (f"{each} is left" for each in self._node.files.glob("**/.gt0*"))
        for row, seen in played:
            if (found := self._outcome(seen, leases)) not in outcomes(row):
                yield f"{row}\n    is {found}\n    not {outcomes(row)}"

    def _outcome(self, seen, leases):
        result = seen["destinations"]["keep_as"]
        path = seen["path"] or str(next(_things_of(seen), result.with_name("none")))
        owner = seen["owner"] or path
        tickets = sorted(TICKETS[each.ttl] for each in leases if each.resource == owner and each.ttl in TICKETS)
        is_as_before = not result.exists() if seen["enter"].endswith("dir") else result.read_text() == "old"
        return Outcome(
            calls=tuple(map(_kind, seen["calls"])),
            end=_kind(seen["end"]),
            was_there=seen["was_there"],
            claims=("kept",) if self._is_kept(owner) else tuple(tickets),
            is_there=os.path.lexists(path) and (_is_whole(Path(path)) or "damaged"),
            has_result=not is_as_before and ((_is_whole(result) and self._is_kept(result)) or "damaged"),
            has_fallen_back=Path(path).is_relative_to(self._system_folder),
        )

    def _is_kept(self, resource):
        with suppress(garbagetruck.ResourceNotFound):
            return self._truck.resources.explain(str(resource)).kept
        return False


def _things_of(row):
    result = row["destinations"]["keep_as"]
    return (each for each in result.parent.iterdir() if each != result)


def _content_of(thing):
    return thing / "file" if thing.is_dir() else thing


def _is_whole(thing):
    return _content_of(thing).exists() and _content_of(thing).read_text() == "content"


def _kind(said):
    return next((kind for kind, names in KINDS.items() if said in names), said.lower())
