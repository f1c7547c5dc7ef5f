"""`hand_over` flushes the program's open file, and leaves every other object of the process alone."""

import gzip
import http.client
import io
import os
import random
import socket
import sys
import tempfile
import threading
import zlib
from contextlib import ExitStack, suppress

import pytest

from garbagetruck import temp_dir, temp_file


class Foreign(io.RawIOBase):
    """A stream that notes each question for its descriptor."""

    def __init__(self, error):
        self.error = error
        self.calls = []

    def writable(self):
        return True

    def fileno(self):
        self.calls.append("fileno")
        raise self.error


def hand_over_open_file(folder):
    with temp_file(folder) as upload, upload.path.open("w") as file:
        file.write("buffered")
        assert upload.hand_over("1s").startswith("gtt_")
        assert upload.path.read_text() == "buffered"


@pytest.mark.parametrize("error", [OSError, RuntimeError, KeyboardInterrupt])
def test_foreign_stream_is_not_asked(folder, error):
    raw = Foreign(error)
    with io.TextIOWrapper(io.BufferedWriter(raw)):
        hand_over_open_file(folder)
    assert raw.calls == []


def test_wrapped_response_does_not_matter(folder):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        response = http.client.HTTPResponse(ours)
        response.begin()
        with io.TextIOWrapper(response) as text:
            hand_over_open_file(folder)
            assert text.read() == "ok"
            hand_over_open_file(folder)


def test_spooled_file_stays_in_memory(folder):
    with tempfile.SpooledTemporaryFile() as spooled, io.TextIOWrapper(spooled):
        hand_over_open_file(folder)
        assert spooled.name is None


def test_hooks_of_foreign_classes_do_not_run(folder):
    calls = []

    class Meta(type):
        def __eq__(cls, other):
            calls.append("eq")

        def __hash__(cls):
            calls.append("hash")
            return 0

    class Proxy(metaclass=Meta):
        def __getattribute__(self, name):
            calls.append(name)

    proxy = Proxy()
    calls.clear()
    hand_over_open_file(folder)
    assert calls == []
    del proxy


def test_half_built_and_detached_buffers_do_not_matter(folder):
    buffers = [kind.__new__(kind) for kind in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)]
    buffers.append(io.TextIOWrapper(io.BytesIO()))
    buffers[-1].detach()
    hand_over_open_file(folder)


def test_pipe_without_a_reader_is_not_flushed(folder):
    with temp_dir(folder) as work, suppress(BrokenPipeError):
        os.mkfifo(work / "pipe")
        reader = os.open(work / "pipe", os.O_RDONLY | os.O_NONBLOCK)
        with (work / "pipe").open("w") as pipe:
            os.close(reader)
            pipe.write("unread")
            ticket = work.hand_over("1s")
    assert ticket


def test_layers_of_the_standard_library_are_flushed(folder):
    with temp_dir(folder) as work, ExitStack() as stack:
        stack.enter_context(gzip.open(work / "packed", "wt")).write("a")
        named = stack.enter_context(tempfile.NamedTemporaryFile(dir=work, prefix="named"))
        stack.enter_context(io.TextIOWrapper(named)).write("b")
        stack.enter_context((work / "random").open("w+b")).write(b"c")
        work.hand_over("1s")
        assert zlib.decompressobj(wbits=31).decompress((work / "packed").read_bytes()) == b"a"
        assert [each.read_text() for each in (work / named.name, work / "random")] == ["b", "c"]


def test_buffer_within_a_binary_gzip_file_is_flushed(folder):
    content = random.Random(1).randbytes(300_000)
    with temp_dir(folder) as work, gzip.open(work / "packed", "wb") as packed:
        packed.write(content)
        work.hand_over("1s")
        readable = zlib.decompressobj(wbits=31).decompress((work / "packed").read_bytes())
    assert content.startswith(readable)
    assert len(readable) > 250_000, "only the compressor may hold something back"


def test_tuples_that_another_thread_builds_survive(folder):
    """Python cannot resize a half-built tuple to which the search still refers."""
    errors = []
    done = threading.Event()

    def build():
        while not done.is_set():
            try:
                tuple(each for each in range(1_000))
            except SystemError as error:
                errors.append(error)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(0.0001)
    thread = threading.Thread(target=build)
    thread.start()
    try:
        for _ in range(3):
            hand_over_open_file(folder)
    finally:
        done.set()
        thread.join()
        sys.setswitchinterval(interval_s)
    assert errors == []
