"""Erasures by an `s3` handler, with the calls that the executor makes."""

from dataclasses import replace

from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Witness
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.stores import HERE

ATTEMPTS_MAX = 30


def marked(parameters, **more):
    return ObserveCall(parameters=parameters, witness=Witness(0), is_final=True, **more)


async def identify_for_erasure(handler, parameters=HERE, **more):
    return (await handler.inspect_target(marked(parameters, **more))).identity


def final_call(handler, parameters, identity, **more):
    return replace(call_of(handler, parameters, identity=identity, **more), erase=True, is_final=True)


async def try_erasing(handler, parameters=HERE):
    return await handler.clean(final_call(handler, parameters, await identify_for_erasure(handler, parameters)))


async def erase(handler, parameters=HERE):
    """Return the verdicts of all attempts, up to the first that does not go on."""
    verdicts = []
    for _ in range(ATTEMPTS_MAX):
        verdicts.append((await try_erasing(handler, parameters)).verdict)
        if verdicts[-1] is not Verdict.GOES_ON:
            break
    return verdicts
