"""Holders with real files, and what must stay true for them while an operator follows a page."""

import itertools
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import garbagetruck
from tests.support.waiting import until

SESSIONS = 10
SESSION_TTL_S = 10
TIMER_TTL_S = 3


def grace_ms(site, namespace="default"):
    return json.loads(site.type(f"garbagetruck namespace get {namespace} -o json"))["cleanup"]["grace_ms_min"]


@contextmanager
def changed_grace(site):
    """The founding has set the grace, and nothing sets it again after an operator has changed it."""
    assert grace_ms(site) == 900_000
    site.type("garbagetruck namespace set default --grace-min 1s")
    yield
    assert grace_ms(site) == 1_000


@contextmanager
def load(site):
    """Sessions gather leases, and other leases run out. No call may fail, and no file may go before its lease."""
    held, timers, done = [], {}, threading.Event()

    def work():
        for number in itertools.count():
            kept, timed = site.uploads / f"held-{number}", site.uploads / f"timer-{number}"
            kept.touch()
            timed.touch()
            held.append((kept, sessions[number % SESSIONS].acquire(kept.name, cleanup=f"file:path={kept.name}")))
            timers[timed] = time.monotonic() + TIMER_TTL_S
            truck.acquire(timed.name, holder="app", ttl=TIMER_TTL_S, grace=0, cleanup=f"file:path={timed.name}")
            assert [path for path, end_s in timers.items() if not path.exists() and time.monotonic() < end_s] == []
            if done.wait(0.1):
                return

    tls = garbagetruck.Tls(authority=site.operator / "tls/api-ca.pem")
    with ExitStack() as stack:
        enter, token = stack.enter_context, site.operator / "app.token"
        truck = enter(garbagetruck.connect_sync(site.endpoints, token=token, tls=tls, timeout=30))
        sessions = [enter(truck.session(holder=f"app-{each}", ttl=SESSION_TTL_S)) for each in range(SESSIONS)]
        working = enter(ThreadPoolExecutor(1)).submit(work)
        try:
            until(lambda: len(held) >= SESSIONS or working.done())
            yield
        finally:
            done.set()
        working.result()
        until(lambda: not any(path.exists() for path in timers))
        trashed = site.type(f"garbagetruck trash list --root {site.uploads} -o name").split()
        assert not site.has_trash or {path.name for path in timers} <= set(trashed)
        assert all(path.exists() and not lease.lost.is_set() for path, lease in held)
        assert {lease.id for _, lease in held} <= {lease.id for lease in truck.list_leases()}
        print(f"{len(held)} leases were kept, and {len(timers)} ran out on time")


def voters(site):
    """The disk id of each voter."""
    members = json.loads(site.type("garbagetruck member list -o json"))["members"]
    return {each["id"]: each["disk_id"] for each in members if each["role"] == "voter"}


@contextmanager
def replacing(site, node, among):
    before = voters(site)
    yield
    after = voters(site)
    assert len(before) == len(after) == among
    assert [each for each in before if before[each] != after[each]] == [node]
