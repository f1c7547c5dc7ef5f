"""The messages that the test's process and the node's process exchange over a pipe.

The test sends one request at a time, and the node responds to each with `Done`. During an `Advance`, the node may first
send any number of `Call` messages. The test responds to each of those with a serialized `TaskAnswer`.
"""

import pickle
from collections.abc import Mapping
from dataclasses import dataclass
from typing import IO, Any

GREETING = b"garbagetruck.testing\n"
"""The line with which the node begins its messages. Anything that Python has printed earlier is skipped."""


@dataclass(frozen=True, slots=True)
class Pipe:
    """Sends and receives pickled messages over the node's standard input and output.

    Those streams are used because Windows does not let a child process inherit other file descriptors.
    """

    incoming: IO[bytes]
    outgoing: IO[bytes]

    def send(self, message: object) -> None:
        self.outgoing.write(pickle.dumps(message))
        self.outgoing.flush()

    def receive(self) -> Any:
        return pickle.load(self.incoming)  # noqa: S301 - the other end is this process's own parent or child


class ClusterError(Exception):
    """The test cluster was used incorrectly, or its node has failed. The message says which."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One call of a cleanup handler, whether it succeeded or failed. `Cluster.cleanups` lists these.

    Attributes:
        namespace: The namespace of the resource.
        resource: The name of the resource that was being cleaned.
        handler: The name of the handler that was called.
        parameters: The cleanup's parameters, such as `{"path": "42.jpg"}`.
    """

    namespace: str
    resource: str
    handler: str
    parameters: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Reset:
    """A request to replace the cluster with an empty one, and to open its port."""

    base_folder: str
    """An additional root for `temp_dir` and `temp_file`, or "" for none."""


@dataclass(frozen=True, slots=True)
class Handle:
    """A request to register the handlers that `tables` or `file` configures.

    `environ` and `working_folder` are the current ones of the test's process, which the node adopts.
    """

    tables: Mapping[str, Mapping[str, Any]]
    file: str | None
    environ: Mapping[str, str]
    working_folder: str


@dataclass(frozen=True, slots=True)
class Advance:
    """A request to move the cluster's clock forward, and to run the cleanups that become due."""

    duration_ms: int
    silent_sessions: frozenset[str]
    """The ids of the sessions whose heartbeats have stopped. The node keeps all other sessions alive."""
    workers: Mapping[str, bool]
    """For each handler that a worker in the test's process serves, whether that handler is `per_host`."""


@dataclass(frozen=True, slots=True)
class Crash:
    """A request to stop keeping this holder's sessions alive. None means all holders."""

    holder: str | None


@dataclass(frozen=True, slots=True)
class Serve:
    """A request to open or close the node's API port."""

    is_open: bool


@dataclass(frozen=True, slots=True)
class AskResults:
    """A request that changes nothing, and only fetches the cleanups since the last `Done`."""


Request = Reset | Handle | Advance | Crash | Serve | AskResults


@dataclass(frozen=True, slots=True)
class Call:
    """The node's request that the test run its function for `handler`. `fields` holds the arguments for the `Task`."""

    handler: str
    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Done:
    """The node's response to a request, with the cleanups that have run since the previous response."""

    problem: str
    """The error message if the request failed, or "" if it succeeded."""
    cleaned: list[str]
    attempts: list[Attempt]
    root: str


FUNCTION = "function"
"""The `kind` of a handler whose function runs in the test's process."""
