"""A steady application loses nothing while the last release is upgraded, and while pods and hosts come and go."""

import json
import time

import pytest

from tests.cluster_fixtures.releases import NEWEST, RELEASES
from tests.deploy.helm_release import IMAGE, PAGE, commands_in, empty_namespace, installed, node_pods
from tests.deploy.steady_application import steady_application
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(2_400)

CUT_S = 120


def members(desk):
    return json.loads(desk.type("garbagetruck member list -o json --timeout 1m"))["members"]


def drain(desk, host):
    """Drain a host, and wait until the cluster is whole again without it."""
    try:
        desk.type(f"kubectl drain {host} --ignore-daemonsets --delete-emptydir-data")
        desk.type("kubectl rollout status statefulset/truck")
        desk.type("until garbagetruck status --safe-to-stop; do sleep 1; done")
        assert host not in [each["spec"]["nodeName"] for each in node_pods(desk).values()]
    finally:
        desk.type(f"kubectl uncordon {host}")


def test_upgrade_from_the_last_release_with_its_folder(kubernetes, sandbox):
    version = RELEASES[NEWEST].version
    image = f"registry.example.com/garbagetruck:{version}"
    release = sandbox.build_release(NEWEST)
    kubernetes.load(image)
    with empty_namespace(kubernetes) as desk:
        flags = f"--kubernetes apps/truck --image {image} --claim uploads --user 1000"
        for command in commands_in(desk.type(f"{release.command} init truck {flags}")):
            desk.type(command)
        desk.follow(PAGE, "Check it")
        assert {each["version"] for each in members(desk)} == {version}
        with steady_application(desk, 2, image=image) as application:
            desk.type(f"garbagetruck init truck --image {IMAGE} | sh -e")
            desk.type("kubectl rollout status statefulset/truck")
            assert {each["version"] for each in members(desk)} == {sandbox.version}
            application.assert_none("unavailable")
            pods = application.hosts()
        application.until_cleaned_after(pods)


def test_drain_scale_in_and_cut_lose_nothing(kubernetes):
    with installed(kubernetes) as desk, steady_application(desk, 4) as application:
        leader = json.loads(desk.type("garbagetruck status -o json"))["leader"]
        drain(desk, node_pods(desk)[leader]["spec"]["nodeName"])
        before = application.hosts()
        drain(desk, next(iter(before.values())))
        application.until_working()
        assert before.keys() - application.hosts().keys(), "the drain has evicted a pod"

        before |= application.hosts()
        desk.type("kubectl scale deployment/steady --replicas 1")
        until(lambda: len(application.hosts()) == 1)
        ((pod, host),) = application.hosts().items()
        application.until_cleaned_after(before.keys() - {pod})
        application.assert_none("unavailable")
        desk.type("garbagetruck status --strict")

        assert_cut_deletes_only_garbage(kubernetes, desk, pod, host)
        assert application.counts(pod)["unavailable"], "the pod was cut off"


def assert_cut_deletes_only_garbage(kubernetes, desk, pod, host):
    """A file whose lease runs out during the cut goes. So the cluster was working, and could have deleted."""
    garbage = desk.uploads / "garbage"
    desk.type(f"kubectl exec {pod} -- touch /srv/uploads/garbage")
    desk.type("garbagetruck lease acquire garbage --holder admin --ttl 60s --cleanup file:path=garbage")
    with kubernetes.unplugged(host):
        end_s = time.monotonic() + CUT_S
        assert garbage.exists()
        while time.monotonic() < end_s:
            assert (desk.uploads / f"{pod}.held").exists()
            time.sleep(1)
        assert not garbage.exists()
