"""Decides what the value that a worker's function has returned says about its target (I13). This module does no I/O.

Invariant: only the values that the manual lists count as a success. Every other value is a failure.

A count and an exit code are both numbers. So a function that returns a positive one is called a second time, which it
must allow anyway. If it has counted deletions, it then returns 0, while a failing command fails again.
"""

import asyncio
import inspect
from asyncio.subprocess import Process
from concurrent.futures import Future
from http import HTTPStatus
from numbers import Integral
from subprocess import CompletedProcess, Popen

_REMEDY = "return None or True if the target is deleted, False if nothing was there, and raise an exception otherwise"


class NoSuccessError(Exception):
    """A function's result does not show that its target is gone. The message quotes no text, which may be secret."""

    def __init__(self, returned: str, remedy: str = _REMEDY) -> None:
        super().__init__(f"the function returned {returned}; {remedy}")


def needs_second_call(result: object) -> bool:
    """Return True if the result is a positive number, or a list of numbers that has one."""
    numbers = _list_numbers(result)
    return numbers is not None and any(each > 0 for each in numbers)


def combine(first: object, second: object) -> object:
    """Return the result of both calls. `first` is shown to be a count if the second call has found nothing."""
    numbers = _list_numbers(second)
    has_found_nothing = second is False or (numbers is not None and not any(numbers))
    return True if has_found_nothing else first


def _list_numbers(result: object) -> list[int] | None:
    parts = result if isinstance(result, list | tuple) else [result]
    numbers = [int(each) for each in parts if not isinstance(each, bool) and isinstance(each, Integral)]
    return numbers if len(numbers) == len(parts) else None


def has_deleted(result: object) -> bool:
    """Return True if the result means *deleted*, and False if it means *already gone*. Raise `NoSuccessError`."""
    if result is None:
        return True
    if isinstance(result, bool):
        return result
    if isinstance(result, Integral):
        _require_zero(int(result))
        return False
    if isinstance(result, tuple) and result == (None, None):
        remedy = "return the result of `subprocess.run`, or nothing"
        raise NoSuccessError("(None, None), as `communicate()` does even if its process has failed", remedy)
    if isinstance(result, list | tuple | set) and not _is_http_response(result):
        parts = [has_deleted(each) for each in result]  # Every part is checked.
        return any(parts)
    if isinstance(result, Future | asyncio.Future) and result.done() and not result.cancelled():
        return has_deleted(result.exception() or result.result())
    if isinstance(result, Future) or inspect.isawaitable(result):
        raise NoSuccessError("an unfinished future or awaitable", "wait for its result before returning")
    if isinstance(result, CompletedProcess | Popen | Process):
        _require_clean_exit(result.returncode)
    elif _is_http_response(result):
        _require_deleting_response(result)
    else:
        raise NoSuccessError(f"a value of the type {type(result).__name__}")
    return True


def _require_zero(number: int) -> None:
    if number != 0:
        remedy = "raise an exception if a command fails, and return `count > 0` in place of a count"
        raise NoSuccessError(f"{number}, which may be an exit code", remedy)


def _require_clean_exit(code: int | None) -> None:
    if code is None:
        raise NoSuccessError("a process that has not ended", "wait for it before returning")
    if code != 0:
        raise NoSuccessError(f"a process that exited with {code}", "only the exit code 0 counts as a deletion")


def _is_http_response(result: object) -> bool:
    """The responses of requests and aiohttp have `ok`, and those of httpx have `is_success`."""
    return any(isinstance(getattr(result, name, None), bool) for name in ("ok", "is_success"))


def _require_deleting_response(response: object) -> None:
    if getattr(response, "history", None):
        raise NoSuccessError("a response that was redirected, as to a login page")
    status = getattr(response, "status_code", None) or getattr(response, "status", None)
    if status not in (HTTPStatus.OK, HTTPStatus.NO_CONTENT):
        shown = f"the status {status}" if isinstance(status, int) else "no status"
        raise NoSuccessError(f"a response with {shown}")
