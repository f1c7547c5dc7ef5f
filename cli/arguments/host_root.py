"""The flag --root of the commands that lease: it gives `host` to the cleanups of handlers with `per_host`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from garbagetruck.base.hosts import HostError, host_id
from garbagetruck.cli.arguments.lists import is_list_of_folders, list_problem
from garbagetruck.cli.exits import UsageError
from garbagetruck.client import Cleanup, Truck
from garbagetruck.client.errors import PermissionDenied, Unauthenticated


@dataclass(frozen=True, slots=True)
class Hosting:
    """What --root says."""

    host: str = ""
    """Empty without the flag."""
    per_host: Mapping[str, bool] = field(default_factory=dict)
    """By handler, once the cluster was asked."""

    @classmethod
    def of(cls, root: str) -> Self:
        if is_list_of_folders(root):
            raise UsageError(list_problem(root, "name one folder"), flag="--root")
        try:
            return cls(root and host_id(root))
        except HostError as error:
            raise UsageError(str(error), flag="--root") from error

    async def asked(self, truck: Truck) -> Self:
        """Learn which handlers take `host`."""
        if not self.host:
            return self
        try:
            return replace(self, per_host={each.name: each.per_host for each in await truck.handlers()})
        except (PermissionDenied, Unauthenticated):  # the acquire is refused, too, and that is a sign of life (I12)
            return self

    def completed(self, cleanups: Sequence[Cleanup]) -> list[Cleanup]:
        """A `host` that a cleanup names stays. A handler that was not listed gets one, too: the cluster judges that."""
        takes_host = [self.per_host.get(each.handler, True) for each in cleanups]
        if cleanups and not any(takes_host):
            problem = f"{cleanups[0].handler} is no handler with per_host, and would not clean in the folder of --root"
            raise UsageError(f"{problem}; name the handler of that folder's worker, or leave --root out")
        return [
            Cleanup(each.handler, **{"host": self.host, **each.parameters}) if takes else each
            for each, takes in zip(cleanups, takes_host, strict=True)
        ]
