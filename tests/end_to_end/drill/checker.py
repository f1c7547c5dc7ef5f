"""Judges by the services' journals and the file system. It never asks the cluster."""

import json
import threading
from collections import defaultdict
from pathlib import Path


class Checker:
    """A thing is needed while a block uses it, while its ticket is open, and for ever once it is kept."""

    def __init__(self):
        self.faults = set()
        self._offsets, self._lock = {}, threading.RLock()
        self._events = defaultdict(dict)
        self._used, self._tickets, self._kept, self._closed = {}, {}, set(), set()

    def follow(self, journal):
        with self._lock:
            self._offsets[journal] = 0

    def events(self, block):
        """The latest entry of each kind."""
        with self._lock:
            self._read()
            return dict(self._events[block])

    def kept(self):
        with self._lock:
            self._read()
            return set(self._kept)

    def excuse(self, blocks):
        """These protect nothing any more, because their program is killed."""
        with self._lock:
            self._closed |= {*blocks}

    def check(self):
        """A thing may be given up and deleted during the look, so it counts if it is needed before and after."""
        missing = {each for each in self._needed() if not Path(each[1]).exists()}
        self.faults |= missing & self._needed()

    def _needed(self):
        with self._lock:
            self._read()
            used = {(f"used by {block}", path) for block, path in self._used.items() if block not in self._closed}
            sent = {("has a ticket", path) for ticket, path in self._tickets.items() if ticket not in self._closed}
            return used | sent | {("kept", path) for path in self._kept}

    def _read(self):
        for journal, offset in self._offsets.items():
            if journal.stat().st_size == offset:
                continue
            with journal.open("rb") as file:
                file.seek(offset)
                written = file.read()  # In one piece, because a line that is still being written could come in two.
            lines = [each for each in written.splitlines(keepends=True) if each.endswith(b"\n")]
            self._offsets[journal] += sum(map(len, lines))
            for line in lines:
                self._note(json.loads(line))

    def _note(self, entry):
        self._events[entry["block"]][entry["event"]] = entry
        match entry:
            case {"event": "entered", "block": block, "path": path}:
                self._used[block] = path
            case {"event": "leaving", "block": block}:
                self._used.pop(block, None)
                self._closed.add(entry.get("ticket"))
            case {"event": "handed_over", "ticket": ticket, "path": path}:
                self._tickets[ticket] = path
            case {"event": "kept", "path": path}:
                self._kept.add(path)
            case {"event": "ended", "error": "GONE", "block": block}:  # no ticket is delivered again after its work
                self.faults.add((f"{block} was told that its thing is gone", entry["message"]))
