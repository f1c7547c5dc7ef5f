"""What a program does to the client's thread: finalizers, log handlers, forks, green threads and floods of calls.

tests/hosts has the same with real servers.
"""

import asyncio
import gc
import logging
import os
import socket
import subprocess
import sys
import textwrap
import threading
import types
import uuid
from collections import Counter
from contextlib import contextmanager, suppress

import anyio
import pytest

import garbagetruck
from garbagetruck import OutcomeUnknown, temp_file
from garbagetruck.client.connection import process
from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.shared import SHARED
from garbagetruck.client.temporary.calls import run_without_loop
from garbagetruck.client.temporary.ending import end_block
from tests.support.waiting import eventually, until


@pytest.fixture
def truck(shared, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", shared.endpoints)
    with garbagetruck.connect_sync(timeout=30) as truck:
        yield truck
    until(lambda: not any(each.wrapped.leasing.is_busy for each in SHARED._trucks.values()))
    SHARED.close_idle()


def is_released(truck, lease):
    return truck.get_lease(lease.id).state == "released"


def on_client_thread(work):
    process.PROCESS.thread.loop.call_soon_threadsafe(work)


def on_poller(work):
    """gRPC's poller cannot be given work, so a thread of its name stands in for it."""
    thread = threading.Thread(target=work, name=process.GRPC_POLLER, daemon=True)
    thread.start()
    return thread


@contextmanager
def temporary(_truck):
    with temp_file(ttl=600) as file:
        yield file.lease


@contextmanager
def own_client(_truck):
    with (
        garbagetruck.connect_sync(timeout=30) as truck,
        truck.session(ttl=600) as session,
        session.lease(uuid.uuid4().hex) as lease,
    ):
        yield lease


@pytest.mark.parametrize("block", [temporary, own_client])
@pytest.mark.parametrize("where", [on_client_thread, on_poller, lambda work: work()], ids=["ours", "poller", "any"])
def test_i15_finalized_generator_releases_its_block(truck, block, where):
    def download():
        with block(truck) as lease:
            yield lease

    portals, closed = len(process.PROCESS.portals), threading.Event()
    lease = next(generator := download())
    where(lambda: (generator.close(), closed.set()))
    assert closed.wait(30)
    until(lambda: is_released(truck, lease))
    until(lambda: block is temporary or len(process.PROCESS.portals) == portals)


def test_generator_that_is_closed_under_a_lock_of_the_clients_thread(truck):
    def download():
        with temporary(truck) as lease:
            yield lease

    lease, lock = next(generator := download()), threading.Lock()
    with lock:
        on_client_thread(lock.acquire)
        generator.close()
    until(lambda: is_released(truck, lease))


@pytest.mark.parametrize("resume", [False, True])
def test_i14_keep_in_a_finalizer_is_sent_before_the_release(truck, resume):
    name, errors = uuid.uuid4().hex, []

    def job():
        with session.lease(name, cleanup=f"file:path={name}") as lease:
            try:
                yield lease
            finally:
                with pytest.raises(OutcomeUnknown, match="the call was sent") as raised:
                    session.release(lease, keep_resource=True)
                errors.append(raised.value)

    with truck.session(ttl=600, resume=resume) as session:
        lease = next(generator := job())
        on_client_thread(generator.close)
        until(lambda: errors and is_released(truck, lease))
        assert truck.get_lease(lease.id).record.end_reason == "kept"


def test_finalizer_on_the_clients_thread_cannot_begin_a_block(truck):
    errors = []

    def finalize():
        with pytest.raises(RuntimeError, match="cannot begin a block") as raised, temporary(truck):
            pass
        errors.append(raised.value)

    on_client_thread(finalize)
    until(lambda: errors)


async def test_i15_destroyed_coroutine_releases_its_blocks(truck):
    leases = []

    async def request():
        async with (
            garbagetruck.connect(timeout=30) as own,
            own.session(ttl=600) as session,
            session.lease(uuid.uuid4().hex) as lease,
            temp_file(ttl=600) as file,
            lease.guard(),
        ):
            leases.extend((lease, file.lease))
            await asyncio.Event().wait()

    task = asyncio.create_task(coroutine := request())
    await eventually(lambda: leases)
    await asyncio.to_thread(coroutine.close)  # raises if it awaits
    await eventually(lambda: all(is_released(truck, each) for each in leases))
    task.cancel()
    with suppress(RuntimeError, asyncio.CancelledError):
        await task


async def test_i15_cancelled_scope_releases_its_blocks(truck):
    with anyio.CancelScope() as scope:
        async with (
            garbagetruck.connect(timeout=30) as own,
            own.session(ttl=600) as session,
            session.lease(uuid.uuid4().hex) as lease,
            own.temp_file(ttl=600) as file,
        ):
            scope.cancel()
            await asyncio.Event().wait()
    await eventually(lambda: is_released(truck, lease) and is_released(truck, file.lease))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_closed_loop_leaves_its_blocks_to_the_garbage_collector(truck):
    leases, loop = [], asyncio.new_event_loop()

    async def request():
        async with temp_file(ttl=600) as file:
            leases.append(file.lease)
            loop.stop()
            await file.hand_over(1)

    loop.set_exception_handler(lambda *_: None)  # it reports the pending task
    loop.create_task(request())
    loop.run_forever()
    loop.close()
    until(lambda: gc.collect() >= 0 and is_released(truck, leases[0]), period_s=0.2)


def test_i15_block_that_is_never_left_stays_protected(truck):
    lease = temp_file(ttl=600).__enter__().lease
    gc.collect()
    assert truck.get_lease(lease.id).state == "active"
    [block] = next(iter(SHARED._trucks.values())).wrapped.leasing.blocks
    run_without_loop(end_block(block, None))


@pytest.mark.parametrize("is_async", [False, True])
async def test_i17_caller_names_the_finalizer_that_blocks_the_thread(truck, monkeypatch, is_async):
    monkeypatch.setattr(process, "STUCK_S_MAX", 0.1)
    monkeypatch.setattr(process, "CHECK_S", 0.1)
    monkeypatch.setattr("garbagetruck.client.connection.portal.CHECK_S", 0.1)
    free = threading.Event()
    on_client_thread(lambda: free.wait())  # noqa: PLW0108 - a frame of this file
    try:
        with pytest.raises(OutcomeUnknown, match=r"stuck in a finalizer of this program, at .*test_host_program.py"):
            await truck.wrapped.status() if is_async else truck.status()
    finally:
        monkeypatch.undo()
        free.set()
    assert truck.status().leader_id


def test_blocked_poller_counts_as_stuck(truck, monkeypatch):
    monkeypatch.setattr(process, "STUCK_S_MAX", 0.3)
    monkeypatch.setattr(process, "CHECK_S", 0.1)
    free = threading.Event()
    poller = on_poller(lambda: free.wait())  # noqa: PLW0108 - a frame of this file
    try:
        until(lambda: "test_host_program.py" in process.PROCESS.thread.describe_if_stuck())
    finally:
        free.set()
        poller.join()
    until(lambda: not process.PROCESS.thread.describe_if_stuck())


@pytest.mark.parametrize("fails", [False, True])
def test_log_handler_never_holds_up_the_clients_thread(truck, fails):
    free, seen = threading.Event(), []

    class Handler(logging.Handler):
        def emit(self, record):
            free.wait()
            seen.append(record.getMessage())
            if fails:
                raise OSError

    logger = get_client_logger("session")
    logger.addHandler(handler := Handler())
    try:
        on_client_thread(lambda: [logger.warning(each) for each in "abc"])
        assert truck.status().leader_id
        free.set()
        until(lambda: seen == list("abc"))
    finally:
        free.set()
        logger.removeHandler(handler)


def test_many_slow_log_records_do_not_add_up(truck):
    free, seen = threading.Event(), []

    class Handler(logging.Handler):
        def emit(self, record):
            seen.append(free.wait(0.05))

    logger = get_client_logger("session")
    logger.addHandler(handler := Handler())
    try:
        on_client_thread(lambda: [logger.warning("slow") for _ in range(200)])
        assert truck.status().leader_id
        assert len(seen) < 200
    finally:
        free.set()
        until(lambda: len(seen) == 200)
        logger.removeHandler(handler)


@pytest.mark.parametrize(
    ("module", "ask", "patched"),
    [
        ("gevent.monkey", "is_module_patched", ["threading"]),
        ("gevent.monkey", "is_module_patched", ["selectors"]),
        ("eventlet.patcher", "is_monkey_patched", ["thread"]),
    ],
)
def test_i17_green_threads_are_refused(monkeypatch, module, ask, patched):
    monkeypatch.setitem(sys.modules, module, types.SimpleNamespace(**{ask: patched.__contains__}))
    with pytest.raises(RuntimeError, match=f"{module.partition('.')[0]}.*--threads"), temp_file():
        pass


@pytest.mark.long
async def test_blocks_that_begin_together_share_their_first_calls(truck, monkeypatch):
    requests, call = Counter(), Connection.call

    def counted(self, select, request, **options):
        requests[type(request).__name__] += 1
        return call(self, select, request, **options)

    async def job():
        async with temp_file(ttl=600):
            pass

    monkeypatch.setattr(Connection, "call", counted)
    await asyncio.gather(*(job() for _ in range(200)))
    assert (requests["FindFolderRequest"], requests["OpenSessionRequest"]) == (1, 1)


@pytest.mark.long
async def test_calls_in_line_fail_together_in_an_outage():
    async def job():
        async with truck.use("/somewhere"):
            pass

    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with garbagetruck.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.3) as truck:
            errors = await asyncio.gather(*(job() for _ in range(640)), return_exceptions=True)
    assert all(isinstance(each, garbagetruck.GarbageTruckError) for each in errors)
    assert sum("was not sent" in str(each) for each in errors) >= 512


@pytest.mark.long
async def test_a_thousand_tickets_are_made_and_taken_at_once(truck):
    async def job():
        async with temp_file() as file:
            ticket = await file.hand_over(600)
        async with garbagetruck.use(ticket) as taken:
            await taken.end_ticket()
            return taken.path.exists()

    assert await asyncio.gather(*(job() for _ in range(1_000))) == [True] * 1_000


# -- In a process of its own -------------------------------------------------------------------------------------------


def output_of(source):
    command = [
        sys.executable,
        "-c",
        "import ctypes, os, sys, threading, time, garbagetruck\n" + textwrap.dedent(source),
    ]
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"}
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout.strip(), ran.stderr


@pytest.mark.parametrize(
    ("call", "told"),
    [
        ("__import__, 'slow'", "done"),
        ("__import__, 'finalizing'", "stuck in a finalizer"),
        ("untold.acquire, True, 20", "thread is stuck"),
    ],
    ids=["import", "finalizer in an import", "finalizer in C"],
)
def test_only_a_slow_import_is_waited_for(truck, tmp_path, call, told):
    """The client's thread makes the call just before the block ends. The last one has no frame of the program."""
    (tmp_path / "slow.py").write_text("import time; time.sleep(2); print('imported')")
    (tmp_path / "finalizing.py").write_text("import __main__; __main__.Stuck()")
    out, _ = output_of(f"""
        from garbagetruck.client.connection import portal, process
        sys.path.append({str(tmp_path)!r})
        (untold := threading.Lock()).acquire()
        class Stuck:
            def __del__(self): untold.acquire(timeout=20)
        try:
            with garbagetruck.temp_file() as file:
                process.STUCK_S_MAX, process.CHECK_S, portal.CHECK_S = 1.0, 0.1, 0.1
                process.PROCESS.thread.loop.call_soon_threadsafe({call})
            print("done")
        except garbagetruck.OutcomeUnknown as error:
            print(error)
        untold.release()
    """)
    assert told in out
    assert out.startswith("imported") == (told == "done")


def test_i17_fork_from_c_is_refused_and_harms_nobody(truck):
    out, _ = output_of("""
        with garbagetruck.temp_file():
            pass
        if (child := ctypes.PyDLL(None).fork()) == 0:
            try:
                garbagetruck.temp_file().__enter__()
            except RuntimeError as error:
                print(error, flush=True)
            sys.exit(0)
        assert os.waitpid(child, 0)[1] == 0
        with garbagetruck.temp_file():
            pass
    """)
    assert "uWSGI with --lazy-apps" in out


@pytest.mark.long
def test_fork_after_a_block_works_with_a_frozen_collector(truck):
    """Servers freeze it before they fork, so no reference cycle may hold on to gRPC."""
    _, errors = output_of("""
        import gc, garbagetruck.client
        garbagetruck.client.connection.process.GRPC_STOP_S_MAX = 30
        with garbagetruck.temp_file():
            pass
        gc.freeze()
        if (child := os.fork()) == 0:
            with garbagetruck.temp_file():
                os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    """)
    assert "another library" not in errors


def test_i14_client_that_has_kept_something_opens_again_after_a_fork(truck):
    _, errors = output_of("""
        import time, garbagetruck.client.shared as shared
        shared.REOPEN_AFTER_S = 0.2
        with garbagetruck.temp_file() as file:
            file.keep()
        for _ in range(2):
            if (child := os.fork()) == 0:
                with garbagetruck.temp_file():
                    os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
            while not any(each.wrapped.keeps._watching for each in shared.SHARED._trucks.copy().values()):
                time.sleep(0.01)
    """)
    assert errors == ""


@pytest.mark.long
def test_i14_frequent_forks_do_not_keep_the_client_from_asking(truck):
    output_of("""
        import time, garbagetruck.client.shared as shared
        with garbagetruck.temp_file() as file:
            file.keep()
        for _ in range(60):
            if (child := os.fork()) == 0:
                os._exit(0)
            os.waitpid(child, 0)
            time.sleep(1)  # less than the usual pause before it opens again
            if any(each.wrapped.leasing.caller.connection.answers for each in shared.SHARED._trucks.copy().values()):
                break
        else:
            raise SystemExit("it never asked")
    """)


@pytest.mark.long
def test_child_works_although_its_parent_was_asking_a_silent_node(truck):
    _, errors = output_of("""
        import socket, time, garbagetruck.client.shared as shared
        from garbagetruck.client.calls.keeps import Kept
        with garbagetruck.temp_file():
            pass
        endpoints, silent = os.environ["GARBAGETRUCK_ENDPOINTS"], socket.create_server(("127.0.0.1", 0))
        os.environ["GARBAGETRUCK_ENDPOINTS"] = f"127.0.0.1:{silent.getsockname()[1]}"
        shared.SHARED._keeps = (shared._current_settings(), shared.OrderedDict({("", "r"): Kept("", 1, incarnation=1)}))
        if os.fork() == 0:
            os._exit(0)
        connection = silent.accept()
        if (child := os.fork()) == 0:
            os.environ["GARBAGETRUCK_ENDPOINTS"] = endpoints
            with garbagetruck.temp_file():
                os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    """)
    assert "another library" not in errors


@pytest.mark.long
def test_end_and_fork_wait_for_the_exit_of_a_closed_generator(truck):
    out, _ = output_of("""
        import asyncio
        async def download():
            async with garbagetruck.temp_file(ttl=600) as file:
                yield file.lease.id
        async def abort():
            print(await anext(generator := download()), flush=True)
            await generator.aclose()
        asyncio.run(abort())
        if (child := os.fork()) == 0:
            with garbagetruck.temp_file():
                os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        asyncio.run(abort())
    """)
    assert [truck.get_lease(each).state for each in out.split()] == ["released"] * 2


@pytest.mark.long
def test_fork_waits_for_a_sent_exit_during_a_stall(shared, truck):
    pids = " ".join(str(each.pid) for each in shared.nodes.values())
    output_of(f"""
        import subprocess
        def download():
            with garbagetruck.temp_file():
                yield
        for _ in download():
            subprocess.run("kill -STOP {pids}", shell=True, check=True)
            subprocess.Popen("sleep 2.5; kill -CONT {pids}", shell=True)
            break
        if (child := os.fork()) == 0:
            garbagetruck.connect_sync()
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    """)


@pytest.mark.long
def test_fork_warns_that_another_librarys_calls_will_hang(truck):
    _, errors = output_of("""
        with garbagetruck.temp_file():
            pass
        import grpc
        garbagetruck.client.connection.process.GRPC_STOP_S_MAX = 0.1
        channel = grpc.insecure_channel(os.environ["GARBAGETRUCK_ENDPOINTS"].split(",")[0])
        grpc.channel_ready_future(channel).result()
        os.waitpid(os.fork() or os._exit(0), 0)
    """)
    assert "GRPC_ENABLE_FORK_SUPPORT=1" in errors


@pytest.mark.long
@pytest.mark.parametrize("first", ["", "import grpc"])
def test_i15_folder_outlasts_a_native_call_after_forks(truck, first):
    """gRPC's fork handlers, which are on if it is imported first, crash every fourth child with an open stream."""
    out, _ = output_of(f"""
        {first}
        with garbagetruck.temp_dir(ttl=6, grace=0) as work:
            codes = [os.waitpid(os.fork() or os._exit(time.sleep(0.05) or 0), 0)[1] for _ in range(30)]
            session = work.lease.session_id
            ctypes.PyDLL(None).sleep(12)
            print(work.path.exists(), work.lease.session_id == session, sum(map(bool, codes)) < 3)
    """)
    assert out == "True True True"
