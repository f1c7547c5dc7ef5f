"""Extended attributes work on a Python that lacks them, so that a writer's stamp still fences a cleanup (I5)."""

import errno
import os
import runpy
from types import SimpleNamespace

import pytest

from garbagetruck.base import xattrs


@pytest.fixture(params=["python", "libc"])
def calls(request, monkeypatch):
    if request.param == "libc":
        for name in xattrs.__all__:
            monkeypatch.delattr(os, name, raising=False)
    return SimpleNamespace(**runpy.run_path(xattrs.__file__))


def test_attribute_is_stored_and_listed(calls, tmp_path):
    calls.setxattr(str(tmp_path), "user.token", b"15\x000")
    assert calls.getxattr(str(tmp_path), "user.token") == b"15\x000"
    assert "user.token" in calls.listxattr(str(tmp_path))


def test_failure_has_the_number_of_the_kernel(calls, tmp_path):
    with pytest.raises(OSError, match=os.strerror(errno.ENODATA)) as raised:
        calls.getxattr(str(tmp_path), "user.missing")
    assert raised.value.errno == errno.ENODATA
    with pytest.raises(FileNotFoundError):
        calls.listxattr(str(tmp_path / "missing"))
