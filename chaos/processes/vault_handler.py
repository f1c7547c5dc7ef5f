"""A deliberately careless handler plug-in for the vault, a test store that enforces fencing tokens.

The handler deletes with the claim's token. Before and after the deletion it waits at the vault's gates, where a test
can hold it up. It never checks whether it may still proceed, and it ignores cancellation. So only the vault's token
check can stop a stale attempt.
"""

import asyncio
import re
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar, override

from garbagetruck.chaos.processes.vault import Decision, Point, Vault
from garbagetruck.cluster.cleanup.registry import ENTRY_POINT_GROUP
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, InvalidParametersError

KIND = "chaos-vault"
DISTRIBUTION = "garbagetruck_chaos_vault-1.dist-info"


class VaultHandler(Handler):
    """A handler that deletes objects from one vault."""

    scheme: ClassVar[str] = "vault"

    def __init__(self, vault: Vault) -> None:
        self._vault = vault

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        key = parameters.get("key", "")
        if set(parameters) != {"key"} or not re.fullmatch(r"[a-z0-9-]{1,64}", key):
            raise InvalidParametersError("key", "is missing or invalid", "give one key, made of a-z, 0-9 and -")
        return f"vault:/{key}"

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return True  # the vault compares the tokens

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        return await asyncio.to_thread(self._clean, call.parameters["key"], call.fencing_token)

    def _clean(self, key: str, token: int) -> CleanupResult:
        self._vault.pass_gate(Point.CLAIMED, key)
        decision = self._vault.delete(key, token)
        self._vault.pass_gate(Point.DELETED, key)
        match decision:
            case Decision.DELETED:
                return CleanupResult.done()
            case Decision.ABSENT:
                return CleanupResult.already_gone()
            case Decision.FENCED:
                return CleanupResult.failed("the object has an equal or higher fencing token")


def create_handler(options: Mapping[str, object], name: str) -> VaultHandler:
    """Create the handler from its options. This is the plug-in's entry point. Raises `ValueError`."""
    if set(options) != {"folder"}:
        message = f"the handler {name} needs the option `folder`, and accepts no other option"
        raise ValueError(message)
    return VaultHandler(Vault(Path(str(options["folder"]))))


def install_vault_plug_in(folder: Path) -> None:
    """Install this handler in `folder`, for processes that have the folder on their import path."""
    distribution = folder / DISTRIBUTION
    distribution.mkdir(parents=True)
    (distribution / "METADATA").write_text("Metadata-Version: 2.1\nName: garbagetruck-chaos-vault\nVersion: 1\n")
    entry = f"[{ENTRY_POINT_GROUP}]\n{KIND} = {__name__}:create_handler\n"
    (distribution / "entry_points.txt").write_text(entry)
