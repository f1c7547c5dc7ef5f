"""A bucket for the API's tests, the outcome of a real client's block on one of its objects, and restores."""

import garbagetruck
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.api.errors import invalid_parameters
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.s3.options import parse_location
from garbagetruck.cluster.machine.records import CleanupSpec, Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.snapshots import capturing, loading
from tests.support.integrity import state_of
from tests.unit.api.stand import OnlyFiles

DRAWN = "gt0aaaaaaaaaaaaa"


class Bucket(OnlyFiles):
    """The handler `media`, with the real rules for keys."""

    def __init__(self):
        self.prefixes, self.objects = ["ours/", "theirs/", "secret/"], set()

    def resolve_cleanup(self, handler, parameters):
        try:
            target = parse_location(parameters, {"media": self.prefixes}).target(handler)
        except InvalidParametersError as error:
            raise invalid_parameters(error.parameter, error.problem, error.remedy) from error
        return CleanupSpec(handler, tuple(sorted(parameters.items())), target)

    def has_handler(self, handler):
        return bool(self.prefixes)

    def temporary_roots(self):
        roots = (TemporaryRoot(location="s3://media", parameters={}, prefix=each) for each in self.prefixes)
        return [("media", each) for each in roots]

    async def target_exists(self, handler, parameters):
        return parameters.get("key") in self.objects


async def outcome(block):
    try:
        async with block as thing:
            return "leased" if thing.lease else "entered"
    except garbagetruck.GarbageTruckError as error:
        return f"{error.reason}: {error.message}"


def restore(api, backup):
    _, state = loading.read(backup)
    begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
    api.gateway.machine.restore(state)


def backup_of(api):
    api.gateway.apply(at_ms=api.gateway.clock_ms + 1)
    return list(capturing.write(state_of(api.gateway.machine), 1, 1))
