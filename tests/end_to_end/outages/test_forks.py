"""A fork during an outage: the parent still sends what its blocks have left unsent, and the child works (I15)."""

import sys
import textwrap
from contextlib import ExitStack
from itertools import cycle

import pytest

from tests.end_to_end.apps import Program
from tests.integration.temporary.support import holders, sent
from tests.support.waiting import until

PROGRAM = """
import asyncio, contextlib, functools, json, os, sys, time, garbagetruck
import garbagetruck.client.shared as shared
shared.connect_sync = functools.partial(shared.connect_sync, timeout=2)
ticket, direct = sys.argv[1:]

def tell(what=None):
    print(json.dumps(what), flush=True)
    input()

def fails(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except garbagetruck.GarbageTruckError as error:
        return error
    raise SystemExit("the fault did not bite")

def go_down():
    fails(garbagetruck.temp_file().__enter__)

async def cancel(begin):
    async with garbagetruck.temp_file(ttl=600) as file:
        tell(str(file))
        with contextlib.suppress(TimeoutError, garbagetruck.Unavailable):
            await asyncio.wait_for(begin(file), 0.3)

def fork(child_works=True):
    if (child := os.fork()) == 0:
        os.environ["GARBAGETRUCK_ENDPOINTS"] = direct
        with garbagetruck.temp_file() if child_works else contextlib.nullcontext():
            os._exit(0)
    return os.waitpid(child, 0)[1]

{before}
tell(fork())
{after}
"""
BLOCK = "with garbagetruck.temp_file(ttl=600) as file:\n    tell(str(file))\n    "
RECEIVES = "with garbagetruck.use(ticket, ttl=600) as file:\n    tell(str(file))\n    "
CASES = {
    "keep": (BLOCK + "error = fails(file.keep, timeout=0.3)", "kept"),
    "cancelled keep": ("asyncio.run(cancel(lambda file: file.keep()))", "kept"),
    "release": (BLOCK + "pass", "free"),
    "ticket": (RECEIVES + "file.end_ticket()", "free"),
    "hand_over": (BLOCK + "error = fails(file.hand_over, '1h', timeout=0.3)", "free"),
    "cancelled hand_over": ("asyncio.run(cancel(lambda file: file.hand_over('1h')))", "free"),
    "keep_as": (BLOCK + "error = fails(file.keep_as, f'{file}.result', timeout=0.3)", "free"),
    "acquire": (BLOCK + "error = fails(garbagetruck.use(ticket, ttl=600).__enter__)", "free"),
}
"""What a program does while the cluster is down, and what must become of its file afterwards."""
POSTPONED = RECEIVES + "go_down(); file.end_ticket()"


@pytest.fixture
def forks(proxy, node, admin):
    """Runs a program up to its fork, under a fault that begins within its block."""

    def start(before, fault, after="input()"):
        ticket, _ = sent(admin)
        source = PROGRAM.format(before=before, after=textwrap.dedent(after))
        program = started.enter_context(Program([sys.executable, "-c", source, ticket, node.api]))
        path = program.said()
        proxy.fault = fault
        program.tell()
        assert program.said() == 0, "the child has failed"
        return program, path

    # A heartbeat has the whole TTL for its call, so it would sit out the usual minute. The program's calls give up.
    proxy.retry_after_s = 3
    with ExitStack() as started:
        yield start


def end_of(admin, path):
    until(lambda: not holders(admin, path))
    return "kept" if admin.resources.explain(path).kept else "free"


@pytest.mark.parametrize(
    ("case", "fault"),
    [
        ("keep", "outage"),
        *(pytest.param(*each, marks=pytest.mark.long) for each in zip(CASES, cycle(["silence", "outage"]))),
    ],
)
def test_i15_child_works_and_parent_finishes(forks, proxy, admin, case, fault):
    before, end = CASES[case]
    _, path = forks(before, fault)
    assert holders(admin, path)
    proxy.recover()
    assert end_of(admin, path) == end


@pytest.mark.long
def test_i15_ticket_of_an_unanswered_hand_over_ends(forks, proxy, admin):
    _, path = forks(CASES["hand_over"][0], "no_answer")
    proxy.recover()
    assert end_of(admin, path) == "free"


@pytest.mark.long
@pytest.mark.parametrize("fault", ["outage", "silence"])
def test_i15_postponed_calls_are_sent_in_order(forks, proxy, admin, monkeypatch, fault):
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "1")
    program, path = forks(POSTPONED, fault, "tell(str(fails(garbagetruck.temp_file().__enter__)))")
    program.tell()
    assert "(fail_fast)" in program.said()
    proxy.asked.clear()
    proxy.recover()
    assert end_of(admin, path) == "free"
    assert [each for each in proxy.asked if each.endswith(("EndTicket", "Release"))] == ["EndTicket", "Release"]


@pytest.mark.long
@pytest.mark.parametrize("after", ["fork(False)", "while True: fork(False); time.sleep(0.05)"], ids=["exit", "burst"])
def test_i15_keep_arrives_although_the_parent_exits_or_goes_on_forking(forks, proxy, admin, after):
    program, path = forks(CASES["keep"][0], "outage", after)
    proxy.recover()
    program.tell()
    assert end_of(admin, path) == "kept"


@pytest.mark.long
def test_child_works_after_a_call_that_could_not_connect(python):
    python(
        textwrap.dedent("""
            import asyncio, os, socket, garbagetruck
            endpoints, silent = os.environ["GARBAGETRUCK_ENDPOINTS"], socket.create_server(("127.0.0.1", 0))
            os.environ["GARBAGETRUCK_ENDPOINTS"] = f"127.0.0.1:{silent.getsockname()[1]}"

            async def enter():
                async with garbagetruck.temp_file():
                    pass

            try:
                asyncio.run(asyncio.wait_for(enter(), 0.3))
            except TimeoutError:
                if (child := os.fork()) == 0:
                    os.environ["GARBAGETRUCK_ENDPOINTS"] = endpoints
                    with garbagetruck.temp_file():
                        os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        """)
    )
