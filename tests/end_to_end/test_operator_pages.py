"""The commands of the pages on brakes and on stuck cleanups work under the grants of `init`, in those troubles."""

import json

import pytest

from tests.cluster_fixtures.initialized import production
from tests.cluster_fixtures.pages import blocks
from tests.support.waiting import until

pytestmark = pytest.mark.long


@pytest.fixture
def reader(tmp_path, closed_port):
    """A reader at one node, whose handler `http` reaches nothing."""
    handler = f'[handlers.http]\nbase_url = "http://127.0.0.1:{closed_port}/"\nallow_addresses = ["127.0.0.1"]\n'
    with production(tmp_path, handler) as site:
        site.reader.run("garbagetruck namespace set default --grace-min 2s")
        yield site.reader


def listed(reader):
    return json.loads(reader.run("garbagetruck cleanup list -A -o json 2> /dev/null"))["cleanups"]


def test_dead_letters_are_explained_retried_and_finished(reader):
    def both_are_dead():
        return [each["state"] for each in listed(reader)] == ["dead_letter"] * 2

    look, _erasures, _approve, retry, finish = (each.commands for each in blocks("docs/operations/stuck-cleanups.md"))
    reader.run("garbagetruck namespace set default --attempts-max 1")
    for name in ("uploads/42", "uploads/43"):
        reader.run(f"garbagetruck lease acquire {name} --ttl 1s --grace 0s --cleanup http:path={name}")
    until(both_are_dead)
    assert "Cannot connect" in reader.run(*look)
    assert "uploads/43" in reader.run(*retry)
    until(both_are_dead)
    reader.run(*finish)
    until(lambda: not listed(reader))


def lose_holders(reader, namespaces, obstacle):
    """In each of the namespaces a holder that renews goes silent. Waits until `obstacle` holds all their orphans."""
    reader.run("garbagetruck cleanup pause --all-namespaces")
    for number, namespace in enumerate(namespaces):
        flags = f"-n {namespace} --holder admin-h{number} --ttl 10s --cleanup file:path=r{number} -o name"
        renew = f"garbagetruck lease renew -n {namespace} $(garbagetruck lease acquire r{number} {flags})"
        reader.run(f"garbagetruck namespace set {namespace} --grace-min 2s", renew)
    until(lambda: len(listed(reader)) == len(namespaces))
    reader.run("garbagetruck cleanup resume --all-namespaces --yes")
    until(lambda: {each["blocked_by"] for each in listed(reader)} == {obstacle})


def test_brake_and_breaker_commands_work(reader):
    release, lengthen, adjust, (adjust_fleet, release_fleet), close = (
        each.commands for each in blocks("docs/operations/brakes.md")
    )
    lose_holders(reader, ["default"] * 3, "brake")
    assert "r2" in reader.run(*release)
    until(lambda: not listed(reader))

    reader.run(*lengthen, *adjust, adjust_fleet)
    lose_holders(reader, [f"team-{number}" for number in range(10)], "fleet_brake")
    reader.run(release_fleet)
    until(lambda: not listed(reader))

    for number in range(20):
        reader.run(f"garbagetruck lease acquire s{number} --ttl 1s --grace 0s --cleanup http:path=s{number}")
    until(lambda: "breaker" in {each["blocked_by"] for each in listed(reader)})
    reader.run(*close)
