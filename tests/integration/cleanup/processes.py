"""Lets the test's own process crash, or run as an ordinary user, as a node's process might."""

import codecs
import contextlib
import os

import pytest

from garbagetruck.cluster.handlers.file import walk

NODE, STRANGER = 61_001, 61_002


class Crash(BaseException):
    """The end of a process."""


@contextlib.contextmanager
def crash_after(steps, error=Crash):
    """Allow so many changes to the file system. All later ones fail, also those that would tidy up."""
    left = [steps]

    def counted(function):
        def call(*arguments, **named):
            left[0] -= 1
            if left[0] < 0:
                raise error
            return function(*arguments, **named)

        return call

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(error):
        for name in ("mkdir", "rmdir", "symlink", "unlink", "fchmod"):
            patch.setattr(os, name, counted(getattr(os, name)))
        rename = counted(walk._renameat2())
        patch.setattr(walk, "_renameat2", lambda: rename)
        yield left


@contextlib.contextmanager
def as_user(user):
    codecs.lookup("ascii")  # Python loads it on first use, and its library may be closed to that user
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)
