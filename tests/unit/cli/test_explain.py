"""What `resource explain` says of leases: when they were renewed and will end, or ended and how long they had lived."""

import re
from dataclasses import replace

import pytest

from garbagetruck.cli.arguments.flags import Invocation, Output
from garbagetruck.cli.output.events import format_event_detail
from garbagetruck.cli.output.render import format_local_time
from garbagetruck.cli.output.shapes import format_utc
from garbagetruck.cli.output.stories import explanation_to_json, format_explanation_lines
from garbagetruck.client import Event, LeaseState, LeaseSummary, Resource, ResourceState, Story
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from tests.support.orphans import claim, trashed
from tests.unit.cli.running import fields, output_of

CLOCK_MS = 1_000_000
OF_R = Invocation(resource="r", output=Output.WIDE)


def lease(name: str, *, session: str = "", created_ms: int = 0, renewed_ms: int = 0, ended_ms: int = 0) -> LeaseSummary:
    remaining_ms = renewed_ms + 30_000 - CLOCK_MS if renewed_ms else 0
    state, reason = (LeaseState.EXPIRED, "expired") if ended_ms else (LeaseState.ACTIVE, "")
    return LeaseSummary(
        name,
        "default",
        "r",
        "ann",
        7,
        30_000,
        remaining_ms,
        session,
        state,
        reason,
        ended_ms,
        {},
        created_ms,
        renewed_ms,
    )


def story(held: tuple[LeaseSummary, ...], ended: tuple[LeaseSummary, ...] = ()) -> Story:
    resource = Resource(
        "default", "r", 7, ResourceState.LIVE, None, "", 7, 0, {}, held, len(held), (), 1, 0, 0, 0, 0, "", 1, None
    )
    return Story(resource, "in use", (), (), ended, CLOCK_MS, 0)


def test_text_shows_lease_renewal_and_end() -> None:
    alone = lease("l1", created_ms=5_000, renewed_ms=CLOCK_MS - 3_400)
    kept = lease("l2", session="s1", created_ms=5_000, renewed_ms=CLOCK_MS - 10_000)
    ended = lease("l3", created_ms=400_000, ended_ms=CLOCK_MS - 45_000)
    older = lease("l4", ended_ms=CLOCK_MS - 45_000)
    lines = format_explanation_lines(OF_R, story((alone, kept), (ended, older)))
    assert "  ann  l1  token 7  renewed 3s ago, ends in 26s unless it is renewed" in lines
    assert "  ann  l2  token 7  session s1 renewed 10s ago, ends in 20s unless it is renewed" in lines
    assert "  ann  l3  token 7  expired 45s ago, 9m15s after it was acquired" in lines
    assert "  ann  l4  token 7  expired 45s ago" in lines


def test_ticket_is_not_said_to_be_renewed() -> None:
    ticket = replace(lease("l1", renewed_ms=CLOCK_MS - 3_400), kind="ticket")
    assert format_explanation_lines(OF_R, story((ticket,)))[-1].endswith("  ends in 26s, or when its receiver ends it")


def test_cleaned_resource_shows_no_grace() -> None:
    reported = story(())
    assert reported.resource is not None
    assert "  grace     0s" in format_explanation_lines(OF_R, reported)
    cleaned = replace(reported, resource=replace(reported.resource, state=ResourceState.CLEANED))
    assert not any("grace" in line for line in format_explanation_lines(OF_R, cleaned))


def test_fields_give_lease_times_in_cluster_time() -> None:
    held, ended = lease("l1", renewed_ms=990_000), lease("l3", created_ms=400_000, ended_ms=955_000)
    fields = explanation_to_json("r", story((held,), (ended, lease("l4", ended_ms=1))))
    (reported,) = fields["resource"]["leases"]
    assert (reported["renewed_ms"], reported["renewed_ago_ms"], reported["ends_ms"]) == (990_000, 10_000, 1_020_000)
    first, second = fields["ended_leases"]
    assert (first["ended_ms"], first["ended_ago_ms"], first["lived_ms"]) == (955_000, 45_000, 555_000)
    assert (first["end_reason"], second["lived_ms"]) == ("expired", None)


def test_lease_times_are_written_as_the_other_spans() -> None:
    spans = (-5, 999, 119_999, 120_000, 7_199_999, 7_200_000, 172_799_999, 172_800_000)
    ended = tuple(lease("l", ended_ms=CLOCK_MS - span) for span in spans)
    lines = format_explanation_lines(OF_R, story((), ended))[-len(spans) :]
    assert [line.split()[-2] for line in lines] == ["0s", "0s", "1m59s", "2m", "1h59m", "2h", "1d23h", "2d"]


async def test_milliseconds_appear_only_in_json(api):
    await output_of(api, "lease acquire a --ttl 1m --holder ann --grace 1h --cleanup file:path=a")
    await output_of(api, "lease release --holder ann --own")
    assert "resource_orphaned  cleanup due in 1h" in await output_of(api, "resource explain a")
    assert (await fields(api, "resource explain a"))["history"][-1]["detail"].startswith("due_ms=")
    for line in ("resource explain a", "resource get a", "cleanup get a", "cleanup preview --within 2h"):
        assert not re.search(r"_ms|\d ?ms\b|\b36\d{5}\b", await output_of(api, f"{line} -o wide"))


@pytest.mark.parametrize(
    ("kind", "stored", "shown"),
    [
        ("resource_orphaned", "due_ms=17624", "cleanup due in 2s"),
        ("resource_orphaned", "due_ms=15624", "cleanup due at once"),
        ("resource_orphaned", "due_ms=0", "kept, so no cleanup is due"),
        ("stories_bounded", "age_ms=2592000000", "history is kept for 30d"),
        ("limits_set", "namespaces_max=5, keeps_mib_max=1", "namespaces-max 5, keeps-mib-max 1"),
        ("cleanups_paused", "due_ms=5", "due_ms=5"),
    ],
)
def test_event_detail_is_worded_but_user_text_kept(kind, stored, shown):
    assert format_event_detail(Event(1, 15_624, kind, detail=stored)) == shown


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ((), "the lease of ann expired"),
        (("lease release --holder ann --own",), "the lease of ann was released"),
        (("lease release --holder ann --reason stuck",), r"the lease of ann was released by \S+: stuck"),
        (("lease release --holder ann --own", "cleanup now a --reason gdpr -y"), r"\S+ ordered its cleanup \(gdpr\)"),
    ],
)
async def test_first_line_says_why_it_went(api, lines, cause):
    await output_of(api, "lease acquire a --ttl 1m --holder ann --cleanup file:path=a")
    for line in lines:
        await output_of(api, line)
    for _ in range(2):
        api.gateway.apply(at_ms=api.gateway.clock_ms + 61_000)
    assert re.match(rf"a: an orphan for \w+, since {cause};", await output_of(api, "resource explain a"))
    api.gateway.apply(ReportCleanup("default", "a", claim(api, "a").token, ReportResult.DONE))
    assert re.match(rf"a: deleted file:/a 0s ago, because {cause}\n", await output_of(api, "resource explain a"))


@pytest.mark.parametrize(("until_ms", "words"), [(1_000_000_000_000, "was in"), (4_000_000_000_000, "in")])
async def test_first_line_has_the_trashs_time_as_the_other_lines(api, until_ms, words):
    await trashed(api, "a", until_ms)
    first, *others = (await output_of(api, "resource explain a")).splitlines()
    said = f"{words} the trash until {format_local_time(format_utc(until_ms))}"
    assert first.startswith(f"a: {said}: ")
    assert f"  {said}" in others[-1]
