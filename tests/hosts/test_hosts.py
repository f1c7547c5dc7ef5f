"""I15 in servers and task queues: no thing is deleted within its block, none is left, and no call hangs."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster_fixtures.local import has_exited
from tests.hosts.apps.jobs import CLIENT_THREAD, TTL_S
from tests.hosts.hosts import REFUSED, WORKING
from tests.hosts.side_by_side import side_by_side
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(300)

HOSTS_AT_ONCE_MAX = 3
ROUNDS_MAX = 8
ENDINGS = {
    "complete": ["completed"],
    "complete_async": ["completed"],
    "fail": ["Failure"],
    "abandon": ["GeneratorExit"],
    "abandon_async": ["GeneratorExit"],
    "forget_task_async": ["GeneratorExit"],
    "stream": ["GeneratorExit"],
    "stream_async": ["GeneratorExit", "CancelledError"],
    "wait": ["SoftTimeLimitExceeded", "JobTimeoutException"],
}
"""How each job must end. The last three end only if they are aborted."""
ABANDONING = ("abandon", "abandon_async", "forget_task_async")


def serve(driver, job):
    """Have a job done, or aborted. Returns the pid of its worker."""
    order = driver.submit(job)
    if job in driver.host.aborts:
        driver.site.until_entered(order)
        if job == "wait":
            until(lambda: driver.site.is_waited_at(order))
        driver.abort(order)
    facts = driver.until_ended(order, *ENDINGS[job])
    assert job != "abandon" or facts["thread"] == CLIENT_THREAD
    return facts["pid"]


def serve_together(driver, jobs):
    with ThreadPoolExecutor(len(jobs)) as threads:
        return list(threads.map(lambda job: serve(driver, job), jobs))


def begin_waiting(driver, job):
    order = driver.submit(job)
    facts = driver.site.until_entered(order)
    until(lambda: driver.site.is_waited_at(order))
    return order, facts


def kill_a_worker(driver):
    _, facts = begin_waiting(driver, "wait")
    assert all(Path(each).exists() for each in facts["paths"])
    os.kill(facts["pid"], signal.SIGKILL)
    until(lambda: has_exited(facts["pid"]))
    if driver.host.is_one_process:
        driver.start()


def serve_until_recycled(driver):
    workers = set()

    def has_recycled_a_worker():
        workers.update(serve_together(driver, ["complete", "complete_async", "fail", *driver.host.aborts]))
        return driver.host.is_one_process or any(map(has_exited, workers))

    until(has_recycled_a_worker)


def hold_the_gil(driver):
    order, _ = begin_waiting(driver, "hold_gil")
    driver.site.outlast(TTL_S + 1)
    driver.site.open_gate(order)
    driver.until_ended(order, "completed")


def abandon_in_lasting_workers(driver):
    """The end of a worker would hide what it has leaked. So a job is repeated until its worker outlives its things."""
    jobs = [*ABANDONING, *driver.host.aborts, "fail", "complete"]
    for _ in range(ROUNDS_MAX):
        workers = serve_together(driver, jobs)
        driver.site.until_nothing_is_left()
        jobs = [job for job, pid in zip(jobs, workers, strict=True) if has_exited(pid)]
        if not jobs or driver.host.forks_for_each_job:
            return
    pytest.fail(f"no worker outlived {jobs}")


def go_through_all_faults(driver):
    kill_a_worker(driver)
    bystander, _ = begin_waiting(driver, "wait")
    serve_until_recycled(driver)
    hold_the_gil(driver)
    driver.site.open_gate(bystander)
    driver.until_ended(bystander, "completed")
    abandon_in_lasting_workers(driver)
    assert driver.process.poll() is None
    assert ("import" in driver.site.ledger()) == driver.host.block_at_import


@pytest.fixture(scope="module")
def outcome(request, new_site):
    def run(name):
        with new_site() as site:
            go_through_all_faults(WORKING[name].started_at(site))

    with side_by_side(request, run, HOSTS_AT_ONCE_MAX) as outcome_of:
        yield outcome_of


@pytest.mark.parametrize("name", WORKING)
def test_i15_blocks_survive_host(request, outcome, name):
    outcome(request)


@pytest.mark.parametrize("name", REFUSED)
def test_unfit_host_is_refused_at_once(new_site, name):
    host, cause, instead = REFUSED[name]
    advice = "lazy-apps" if cause == "uWSGI" else "threads"
    assert advice in WORKING[instead].command
    with new_site() as site:
        began_s = time.monotonic()
        driver = host.started_at(site)
        for kind in ("temp_dir", "temp_file", "own_client"):
            facts = driver.until_ended(driver.submit(f"complete-{kind}"), "RuntimeError")
            assert facts["ended_s"] - facts["began_s"] < facts["began_s"] - began_s, (
                "it took longer than the host's start"
            )
            assert cause in facts["message"]
            assert advice in facts["message"]
        site.until_nothing_is_left()
