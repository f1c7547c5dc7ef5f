"""How a command ends: exit codes, error messages and signals."""

import asyncio
import contextlib
import signal
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, override

import grpc
import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import TERMINATION_SIGNALS, Exit, treat_termination_as_interrupt
from garbagetruck.cli.output.errors import describe_error, exit_code
from garbagetruck.client import errors
from garbagetruck.client.errors import BY_REASON
from tests.unit.cli.refusing import refusing

CODES = {
    "PERMISSION_DENIED": (grpc.StatusCode.PERMISSION_DENIED, Exit.PERMISSION),
    "UNAUTHENTICATED": (grpc.StatusCode.UNAUTHENTICATED, Exit.PERMISSION),
    "LEASE_NOT_FOUND": (grpc.StatusCode.NOT_FOUND, Exit.NOT_FOUND),
    "LEASE_ENDED": (grpc.StatusCode.FAILED_PRECONDITION, Exit.PRECONDITION),
    "INVALID_ARGUMENT": (grpc.StatusCode.INVALID_ARGUMENT, Exit.REFUSED),
    "QUOTA_EXCEEDED": (grpc.StatusCode.RESOURCE_EXHAUSTED, Exit.REFUSED),
    "STORAGE_LOW": (grpc.StatusCode.RESOURCE_EXHAUSTED, Exit.REFUSED),
    "NO_LEADER": (grpc.StatusCode.UNAVAILABLE, Exit.UNREACHABLE),
    "OUTCOME_UNKNOWN": (grpc.StatusCode.UNAVAILABLE, Exit.UNKNOWN),
    "FEATURE_NOT_BUILT": (grpc.StatusCode.UNIMPLEMENTED, Exit.REFUSED),
    "EVENT_INDEX_TOO_OLD": (grpc.StatusCode.OUT_OF_RANGE, Exit.REFUSED),
}


def run(endpoints: str, *arguments: str, timeout="1m") -> tuple[int, str]:
    environment = {"GARBAGETRUCK_ENDPOINTS": endpoints, "GARBAGETRUCK_TIMEOUT": timeout}
    result = CliRunner(env=environment).invoke(app, arguments)
    assert result.stdout == ""
    return result.exit_code, result.stderr


@pytest.mark.parametrize("reason", CODES)
def test_each_reason_has_its_exit_code_and_is_named(reason: str) -> None:
    code, wanted = CODES[reason]
    with refusing(code, reason) as endpoints:
        exit_code_, reported = run(endpoints, "lease", "acquire", "a", "--ttl", "5s")
    assert exit_code_ == wanted
    assert f"because of {reason}" in reported
    assert f"[{reason}]" in reported


def test_unknown_outcome_prints_request_id() -> None:
    with refusing(grpc.StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN") as endpoints:
        _, reported = run(endpoints, "cleanup", "retry", "a", "--request-id", "mine-1")
    assert "--request-id mine-1" in reported


def test_too_old_watch_index_prints_resume_point() -> None:
    with refusing(grpc.StatusCode.OUT_OF_RANGE, "EVENT_INDEX_TOO_OLD") as endpoints:
        code, reported = run(endpoints, "watch", "--from", "3")
    assert code == Exit.REFUSED
    assert "--from 17" in reported


@pytest.fixture
def silent() -> Iterator[str]:
    """A node that accepts connections and says nothing."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen()
        yield f"127.0.0.1:{listening.getsockname()[1]}"


@contextlib.contextmanager
def hanging() -> Iterator[str]:
    """A node that takes calls and never answers."""

    class Hanging(grpc.GenericRpcHandler):
        @override
        def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
            return None if "Health" in handler_call_details.method else grpc.unary_unary_rpc_method_handler(_never)

    server = grpc.server(ThreadPoolExecutor(4))
    server.add_generic_rpc_handlers([Hanging()])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        server.stop(None).wait()


def _never(request: bytes, context: grpc.ServicerContext) -> bytes:
    over = threading.Event()
    if context.add_callback(over.set):
        over.wait(60)
    return b""


def run_once_connected(endpoints, *arguments):
    """On a busy machine, a short timeout may pass before there is a connection."""
    code, reported = run(endpoints, *arguments, timeout="500ms")
    return run(endpoints, *arguments, timeout="10s") if code == Exit.UNREACHABLE else (code, reported)


def test_unanswered_write_or_read_exits_unknown() -> None:
    with hanging() as endpoints:
        code, reported = run_once_connected(endpoints, "lease", "acquire", "a", "--ttl", "5s")
        assert code == Exit.UNKNOWN
        assert "--request-id" in reported
        code, reported = run_once_connected(endpoints, "lease", "list")
        assert code == Exit.UNKNOWN
        assert "--timeout" in reported


@pytest.mark.long
@pytest.mark.parametrize(
    ("line", "listens"), [("status", False), ("watch", True), ("lease exec a --ttl=5s true", True)]
)
def test_unreachable_cluster_exits_3_with_endpoints(line, listens, silent, closed_port):
    endpoints = silent if listens else f"127.0.0.1:{closed_port}"
    code, reported = run(endpoints, *line.split(), timeout="1s")
    assert code == Exit.UNREACHABLE
    assert f"no node answered at {endpoints}" in reported


def test_every_reason_of_the_api_has_an_exit_code() -> None:
    assert {exit_code(kind("x")) for kind in BY_REASON.values()} == {
        Exit.REFUSED,
        Exit.UNREACHABLE,
        Exit.NOT_FOUND,
        Exit.PRECONDITION,
        Exit.PERMISSION,
        Exit.UNKNOWN,
    }


# -- Messages ----------------------------------------------------------------------------------------------------------

INVOCATION = Invocation(endpoints="a:1,b:2")


def described(error: errors.GarbageTruckError, request_id: str = "") -> str:
    return "\n".join(describe_error(error, INVOCATION, request_id))


@pytest.mark.parametrize(
    ("field", "begin"),
    [
        ("ttl_ms", "Error: --ttl: is 1"),
        ("cleanup.parameters[path]", "Error: --cleanup: parameter path: is 1"),
        ("labels[team]", "Error: --label[team]: is 1"),
        ("limits.leases_max", "Error: --leases-max: is 1"),
        ("resource", "Error: RESOURCE: is 1"),
        ("member.api", "Error: --api: is 1"),
        ("age_ms", "Error: --keep: is 1"),
        ("something_new", "Error: something_new: is 1"),
    ],
)
def test_field_error_names_its_flag(field: str, begin: str) -> None:
    violation = errors.FieldViolation(field, f"{field}: is 1")
    error = errors.InvalidArgument(f"{field}: is 1", reason="INVALID_ARGUMENT", violations=(violation,))
    assert described(error).startswith(begin)


def test_error_without_field_has_no_flag_prefix() -> None:
    violation = errors.FieldViolation("", "the request is none")
    error = errors.InvalidArgument("the request is none", violations=(violation,))
    assert described(error) == "Error: the request is none [INVALID_ARGUMENT]"


def test_every_wrong_field_is_reported() -> None:
    violations = (errors.FieldViolation("ttl_ms", "is 0"), errors.FieldViolation("holder", "is empty"))
    assert described(errors.InvalidArgument("two", violations=violations)).splitlines() == [
        "Error: --ttl: is 0",
        "Error: --holder: is empty [INVALID_ARGUMENT]",
    ]


def test_being_cleaned_error_shows_retry_delay() -> None:
    error = errors.ResourceBeingCleaned("claimed", reason="RESOURCE_BEING_CLEANED", retry_after_s=2.6)
    assert "try again in 3s" in described(error)


def test_nodes_that_do_not_answer_are_named() -> None:
    said = described(errors.Unavailable("cannot connect to b:2; is the cluster up?"))
    assert said == "Error: no node answered at a:1,b:2: cannot connect to b:2; is the cluster up?"
    assert "--timeout" in described(errors.DeadlineExceeded("no answer within 5 s"))


def test_not_paused_error_points_to_status() -> None:
    """As after a restore, when the whole cluster is paused and its namespaces are not."""
    assert "`garbagetruck status --endpoints a:1,b:2` shows what holds cleanups back" in described(
        errors.PreconditionFailed("cleanups of namespace 'default' are not paused", reason="NOT_PAUSED")
    )


# -- SIGTERM and SIGHUP act as Ctrl-C ----------------------------------------------------------------------------------


@pytest.mark.parametrize("number", TERMINATION_SIGNALS)
def test_signal_cancels_only_after_current_step(number: signal.Signals) -> None:
    """Else a process which that step has started is lost: nobody has heard of it yet."""
    seen: list[str] = []

    async def command() -> None:
        try:
            signal.raise_signal(number)
            seen.append("the step went on")
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            await asyncio.sleep(0)
            seen.append("and was cleaned up after")
            raise

    with pytest.raises(KeyboardInterrupt), treat_termination_as_interrupt():
        asyncio.run(command())
    assert seen == ["the step went on", "and was cleaned up after"]


@pytest.mark.parametrize("number", TERMINATION_SIGNALS)
def test_signal_outside_loop_interrupts_at_once(number: signal.Signals) -> None:
    with pytest.raises(KeyboardInterrupt), treat_termination_as_interrupt():
        signal.raise_signal(number)


def test_signal_handlers_are_restored() -> None:
    before = [signal.getsignal(number) for number in TERMINATION_SIGNALS]
    with treat_termination_as_interrupt():
        assert [signal.getsignal(number) for number in TERMINATION_SIGNALS] != before
    assert [signal.getsignal(number) for number in TERMINATION_SIGNALS] == before


def test_sigterm_works_when_sigint_is_ignored() -> None:
    """Shells have those ignore Ctrl-C, and it would be handed on to nobody."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with pytest.raises(KeyboardInterrupt), treat_termination_as_interrupt():
            signal.raise_signal(signal.SIGTERM)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        (["--name", "a"], "Invalid value for --name: is for listings"),
        (["--cleanup", "{"], "Invalid value: --cleanup is not JSON"),
    ],
)
def test_usage_error_shows_the_commands_usage(flags, problem):
    ran = CliRunner().invoke(app, ["resource", "import", "-", *flags])
    assert ran.exit_code == Exit.USAGE
    assert ran.stderr.startswith("Usage: garbagetruck resource import ")
    assert f"Error: {problem}" in ran.stderr
