"""A started `azure` handler, and attempts as the executor makes them."""

from contextlib import asynccontextmanager
from dataclasses import replace

from garbagetruck.cluster.handlers.azure import create_handler
from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Witness
from tests.integration.cleanup.calls import call_of

ATTEMPTS_MAX = 20


def handler_of(container, prefixes=("tmp/",), **options):
    return create_handler({"containers": {container: list(prefixes)}, **options}, "blobs")


@asynccontextmanager
async def started(handler):
    await handler.start()
    try:
        yield handler
    finally:
        await handler.stop()


async def claim(handler, *, erasing=False, **parameters):
    """Observe a target, and return the call that its claim would give."""
    found = await handler.inspect_target(ObserveCall(parameters=parameters, witness=Witness(0), is_final=erasing))
    return replace(call_of(handler, parameters, identity=found.identity), is_final=erasing)


async def attempt(handler, **arguments):
    return await handler.clean(await claim(handler, **arguments))


async def finish(handler, **arguments):
    """Make attempts for as long as they go on, and return the last result."""
    for _ in range(ATTEMPTS_MAX):
        result = await attempt(handler, **arguments)
        if result.verdict is not Verdict.GOES_ON:
            return result
    raise AssertionError(f"the cleanup does not end: {result}")
