"""An import changes nothing in its process, and a connection changes only what it must. Each case has a process."""

import os
import subprocess
import sys
import textwrap

import pytest

from garbagetruck.base.forking import SETTING

BEGINNING = f"""
import asyncio, ctypes, logging, os, signal, sys, time

def is_set():
    return bool(ctypes.CDLL(None).getenv(b"{SETTING}"))

def in_child(work):
    if not os.fork():
        signal.alarm(30)
        try:
            print(work(), flush=True)
        except RuntimeError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()

def connect():
    with garbagetruck.connect_sync("127.0.0.1:1"):  # it makes a channel, and no call
        return "connected"
"""


def printed_by(program):
    variables = {name: value for name, value in os.environ.items() if name != SETTING}
    command = [sys.executable, "-c", BEGINNING + textwrap.dedent(program)]
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=True).stdout.strip()


def test_import_changes_nothing():
    program = """
        def state():
            handlers = [signal.getsignal(each) for each in signal.valid_signals()]
            return dict(os.environ), is_set(), handlers, logging.root.handlers[:], logging.root.level

        before, hooks, register = state(), [], os.register_at_fork
        os.register_at_fork = lambda **given: (hooks.append(sys._getframe(1).f_globals["__name__"]), register(**given))
        from garbagetruck import *
        from garbagetruck.testing import Cluster
        print(state() == before, "grpc" in sys.modules, [each for each in hooks if each.startswith("garbagetruck")])
    """
    assert printed_by(program) == "True False []"


def test_steps_keep_their_order_whoever_comes_first_or_fails():
    program = """
        from garbagetruck.base.forking import ForkStep, at_fork
        for step in (ForkStep.CONNECTIONS, ForkStep.SHARED_CLIENT, ForkStep.LOCKS):
            fail = lambda step=step: print(step.name, flush=True) or 1 / 0
            at_fork(step, before=fail, in_child=fail)
        os.waitpid(os.fork() or os._exit(0), 0)
    """
    order = ["SHARED_CLIENT", "CONNECTIONS", "LOCKS"]
    assert printed_by(program).split() == order + order[::-1]


@pytest.mark.skipif(sys.platform != "linux", reason="it counts threads in /proc")
def test_connection_turns_handlers_off_for_its_process_only():
    program = """
        import garbagetruck
        with garbagetruck.connect_sync("127.0.0.1:1"):
            in_child(lambda: (len(os.listdir("/proc/self/task")), is_set()))
    """
    assert printed_by(program) == "(1, False)"


def test_child_refuses_the_channel_of_another_library():
    program = """
        import garbagetruck.client, grpc

        async def fork_while_open():
            async with grpc.aio.insecure_channel("127.0.0.1:1"):
                in_child(connect)

        in_child(connect)
        asyncio.run(fork_while_open())
    """
    before, meanwhile = printed_by(program).splitlines()
    assert before == "connected"
    assert "connect only after forking" in meanwhile
