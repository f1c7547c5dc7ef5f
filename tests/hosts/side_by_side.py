"""Runs the cases of a module at the same time, because they mostly wait."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def side_by_side(request, run, cases_max=None):
    """For a module's fixture: call `run(**parameters)` in a thread, for each selected test that uses the fixture.

    Gives a function that waits for the case of a test's `request`, and returns its result or raises its error.
    """
    tests = [each for each in request.session.items if each.path == request.path]
    tests = [each for each in tests if request.fixturename in each.fixturenames]
    threads = ThreadPoolExecutor(cases_max or len(tests))
    try:
        futures = {each: threads.submit(run, **each.callspec.params) for each in tests}
        yield lambda asking: futures[asking.node].result()
    finally:
        threads.shutdown(cancel_futures=True)
