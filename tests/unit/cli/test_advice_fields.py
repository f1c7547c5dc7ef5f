"""The command line takes a node's advice from fields, and shows every sentence as it is."""

import pytest

from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.output.errors import describe_error
from garbagetruck.client import errors
from garbagetruck.cluster import notices
from garbagetruck.cluster.api import translate
from garbagetruck.cluster.api.errors import CallError
from tests.unit.cli.running import output_of

REFUSALS = {
    "lease acquire b --ttl 1m -n new": (
        "--namespace: no namespace 'new'; create it with `namespace set` "
        "(in full: `garbagetruck namespace set AT new`) [NAMESPACE_NOT_FOUND]"
    ),
    "lease acquire b --ttl 1m -n full": (
        "namespace 'full' has reached resources_max = 1; raise it with `namespace set` "
        "(in full: `garbagetruck namespace set --resources-max 2 AT full`) [QUOTA_EXCEEDED]"
    ),
    "lease acquire a --ttl 1m -n full": (
        "resource 'a' has reached leases_per_resource_max = 1; raise it with `namespace limits` "
        "(in full: `garbagetruck namespace limits --leases-per-resource-max 2 AT`) [QUOTA_EXCEEDED]"
    ),
    "cleanup now folder --reason x --yes": (
        "RESOURCE: resource 'folder' is kept, or contains something kept; make it temporary with `lease acquire --unkeep` "
        "(in full: `garbagetruck lease acquire --unkeep --ttl 1s --cleanup file:path=a AT folder`) [NOT_IN_GRACE]"
    ),
    "cleanup history": (
        "the history is kept in a storage, and this node has none. To see recent deletions without a storage, "
        "run `cleanup list --state done`. To set up a storage, use `up --storage folder`, or [storage] in the "
        "configuration (in full: `garbagetruck cleanup list --state done AT`) [STORAGE_ABSENT]"
    ),
}
EXITS = {"NAMESPACE_NOT_FOUND": 4, "QUOTA_EXCEEDED": 1, "NOT_IN_GRACE": 5, "STORAGE_ABSENT": 5}
BOUNDS = {
    "resource stories --keep 5s --yes": "--keep: is 5s; it must be from 1m to 3650d",
    "cleanup preview --within 400d": "--within: is 400d; it must be from 0s to 365d, a year",
    "namespace set default --retry-delay-min 2h --retry-delay-max 1m": (
        "--retry-delay-max: would be 1m, less than retry_delay_ms_min, which would be 2h"
    ),
}


@pytest.fixture
async def said(api):
    """Runs a command, with AT in place of the endpoints in what it prints."""

    async def run(line, exits=0):
        return (await output_of(api, line, exits)).replace(f"--endpoints 127.0.0.1:{api.port}", "AT").strip()

    return run


@pytest.fixture
async def _obstacles(api, said):
    await said("namespace set full --resources-max 1")
    await said("namespace limits --leases-per-resource-max 1")
    await said("lease acquire a --ttl 1h -n full")
    kept = await said("lease acquire file --ttl 1m --cleanup file:path=a/b -o name")
    await said(f"lease release {kept} --keep-resource")
    await said("lease acquire folder --ttl 1s --cleanup file:path=a")
    for at_ms in (10_000, 20_000):
        api.gateway.apply(at_ms=at_ms)


def exit_of(text):
    return next(code for reason, code in EXITS.items() if reason in text)


def change_errors(monkeypatch, change):
    status = CallError.status

    def changed(error):
        change(error)
        return status(error)

    monkeypatch.setattr(CallError, "status", changed)


@pytest.mark.usefixtures("_obstacles")
async def test_full_command_follows_the_refusal(said):
    for line, text in REFUSALS.items():
        assert (await said(line, exit_of(text))).endswith(f"Error: {text}")


async def test_bounds_print_as_durations(said):
    for line, text in BOUNDS.items():
        assert await said(line, 1) == f"Error: {text} [INVALID_ARGUMENT]"


@pytest.mark.parametrize(
    ("reason", "message"),
    [
        ("NAMESPACE_NOT_FOUND", "no namespace 'new'; create it with `namespace set`"),
        ("RESOURCE_IN_USE", "resource 'a `status` b' has 1 lease(s)"),
        ("LEASE_ENDED", "lease 'l' on 'pause 1227966 ms' ended 5s ago"),
    ],
)
def test_refusal_without_fields_is_shown_as_it_is(reason, message):
    error = errors.BY_REASON[reason](message, reason=reason)
    assert describe_error(error, Invocation(), "") == [f"Error: {message} [{reason}]"]


@pytest.mark.usefixtures("_obstacles")
async def test_reworded_refusal_keeps_its_advice(said, monkeypatch):
    change_errors(monkeypatch, lambda error: setattr(error, "message", "no"))
    for line, text in REFUSALS.items():
        assert f"`{text.split('`')[-2]}`" in await said(line, exit_of(text))


async def test_reworded_bounds_are_durations(said, monkeypatch):
    change_errors(monkeypatch, lambda error: setattr(error, "message", "take 60000 or more, since 5000 is too few"))
    assert "take 1m or more, since 5s is too few" in await said("resource stories --keep 5s --yes", 1)


@pytest.mark.usefixtures("_obstacles")
@pytest.mark.parametrize("line", ["resource explain folder", "cleanup preview --within 2h"])
async def test_reworded_obstacle_keeps_its_advice(said, monkeypatch, line):
    monkeypatch.setattr(translate, "describe_obstacle", lambda _: "something is in the way")
    text = await said(line)
    assert "`garbagetruck lease acquire --unkeep --ttl 1s --cleanup file:path=a AT folder`" in text
    assert "`garbagetruck resource forget --reason 'given up' AT --yes folder`" in text


async def test_reworded_warning_keeps_its_advice(said, monkeypatch):
    monkeypatch.setattr(
        notices, "warn_about_keep_retention", lambda *_: [("it is full", "namespace limits --keeps-mib-max 2")]
    )
    assert "it is full (in full: `garbagetruck namespace limits --keeps-mib-max 2 AT`)" in await said("status")
