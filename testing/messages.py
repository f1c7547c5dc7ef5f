"""What the test's process and the node's process say to each other, over a pipe.

The test sends one request at a time, and the node ends each with `Done`. During an `Advance` the node may first send
any number of `Call`s, each of which the test answers with the bytes of a `TaskAnswer`.
"""

import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from typing import IO, Any

GREETING = b"garbagetruck.testing\n"
"""The node's first output. What Python printed before that, as it started, is no message."""


@dataclass(frozen=True, slots=True)
class Pipe:
    """One end of the node's standard input and output. Windows lets a child inherit no other descriptors."""

    incoming: IO[bytes]
    outgoing: IO[bytes]

    def send(self, message: object) -> None:
        self.outgoing.write(pickle.dumps(message))
        self.outgoing.flush()

    def receive(self) -> Any:
        return pickle.load(self.incoming)  # noqa: S301 - from the test's own child, or parent


class ClusterError(Exception):
    """The test cluster cannot do what the test asks for."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One call of a handler for one cleanup, however it ended."""

    namespace: str
    resource: str
    handler: str
    parameters: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Reset:
    """Replace the cluster with an empty one, and open its port."""

    base_folder: str
    """A folder in which `temp_dir` and `temp_file` work, too; empty if there is none."""


@dataclass(frozen=True, slots=True)
class Handle:
    """Register the handlers of `tables`, or those of `file`. The other fields are the test's at this moment."""

    tables: Mapping[str, Mapping[str, Any]]
    file: str | None
    environ: Mapping[str, str]
    working_folder: str


@dataclass(frozen=True, slots=True)
class Advance:
    duration_ms: int
    silent_sessions: frozenset[str]
    """The ids of the sessions whose heartbeat has stopped. All others live on."""
    workers: Mapping[str, bool]
    """The handlers that the test's workers serve, and whether each is `per_host`."""


@dataclass(frozen=True, slots=True)
class Crash:
    """Keep the sessions of this holder alive no more; with None, those of all holders."""

    holder: str | None


@dataclass(frozen=True, slots=True)
class Serve:
    """Open or close the port."""

    is_open: bool


@dataclass(frozen=True, slots=True)
class AskResults:
    """Only send what has happened since the last `Done`."""


Request = Reset | Handle | Advance | Crash | Serve | AskResults


@dataclass(frozen=True, slots=True)
class Call:
    """Run the test's function for a handler. `fields` are those of a `Task`."""

    handler: str
    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Done:
    problem: str
    """Why the request was refused; empty if it was not."""
    cleaned: list[str]
    attempts: list[Attempt]
    root: str


FUNCTION = "function"
"""The `kind` of a handler that the test's process runs."""
