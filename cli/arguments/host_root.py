"""Implements the --root flag of the commands that take leases.

A handler with `per_host` deletes files on individual machines, so each of its cleanups needs a `host` parameter. --root
names a local folder, whose host id is filled in as that parameter.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from garbagetruck.base.hosts import HostError, host_id
from garbagetruck.cli.arguments.lists import format_list_error, is_list_of_folders
from garbagetruck.cli.exits import UsageError
from garbagetruck.client import Cleanup, Truck
from garbagetruck.client.errors import PermissionDenied, Unauthenticated


@dataclass(frozen=True, slots=True)
class Hosting:
    """The host id that --root selects, and the handlers whose cleanups need that id."""

    host: str = ""
    """The host id of the folder given by --root, or "" if the flag was omitted."""
    per_host: Mapping[str, bool] = field(default_factory=dict)
    """Whether each handler has `per_host` set, by handler name. It is empty until `fetch_handlers` fills it in."""

    @classmethod
    def from_root(cls, root: str) -> Self:
        """Create an instance from the value of --root. Raise `UsageError` if the folder's host id is unavailable."""
        if is_list_of_folders(root):
            raise UsageError(format_list_error(root, "name one folder"), flag="--root")
        try:
            return cls(root and host_id(root))
        except HostError as error:
            raise UsageError(str(error), flag="--root") from error

    async def fetch_handlers(self, truck: Truck) -> Self:
        """Fetch the cluster's handlers, and return a copy with `per_host` filled in.

        Return `self` if there is no host id, or if the call is denied.
        """
        if not self.host:
            return self
        try:
            return replace(self, per_host={each.name: each.per_host for each in await truck.handlers()})
        except PermissionDenied, Unauthenticated:
            # Continue to the acquire. It will be denied too, but it shows the cluster that the holder is alive (I12).
            return self

    def add_host_parameter(self, cleanups: Sequence[Cleanup]) -> list[Cleanup]:
        """Return the cleanups, with this host's id added as the `host` parameter where the handler is `per_host`.

        An existing `host` parameter is left unchanged. Cleanups of unknown handlers get the parameter too, and the
        cluster validates them.
        """
        takes_host = [self.per_host.get(each.handler, True) for each in cleanups]
        if cleanups and not any(takes_host):
            problem = (
                f"{cleanups[0].handler} is not a per_host handler, so it would not clean in the folder given by --root"
            )
            raise UsageError(f"{problem}; name the handler of that folder's worker, or leave --root out")
        return [
            Cleanup(each.handler, **{"host": self.host, **each.parameters}) if takes else each
            for each, takes in zip(cleanups, takes_host, strict=True)
        ]
