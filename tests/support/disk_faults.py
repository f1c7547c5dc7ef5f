"""Makes one operation of the real disk fail."""

import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest


def failing_at(patched: pytest.MonkeyPatch, failing: int) -> Callable[[], int]:
    """Have the operation of that number fail; how many there were."""
    count = 0

    def guarded(real: Callable[..., Any]) -> Callable[..., Any]:
        def operation(*arguments: Any) -> Any:
            nonlocal count
            count += 1
            if count - 1 == failing:
                raise OSError(errno.EIO, "Input/output error")
            return real(*arguments)

        return operation

    for name in ("fsync", "fdatasync", "pwrite", "ftruncate"):
        patched.setattr(os, name, guarded(getattr(os, name)))
    for name in ("rename", "replace"):
        patched.setattr(Path, name, guarded(getattr(Path, name)))
    return lambda: count
