"""The vault fences stale deletes, and its gates hold a cleanup at a chosen point."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from garbagetruck.chaos.processes import vault_handler
from garbagetruck.chaos.processes.vault import Decision, Point, Vault
from garbagetruck.cluster.cleanup.registry import load_installed_handler_factory
from garbagetruck.cluster.handlers.interface import CleanupCall, InvalidParametersError, Verdict
from tests.support.waiting import eventually


@pytest.fixture
def vault(tmp_path: Path) -> Vault:
    made = Vault(tmp_path / "vault")
    made.create_folder()
    return made


def call(key: str, token: int) -> CleanupCall:
    """Of an attempt whose time is over, and whose node leads no more."""
    return CleanupCall(
        cluster_id="chaos",
        namespace="default",
        resource=key,
        generation=1,
        parameters={"key": key},
        target=f"vault:/{key}",
        fencing_token=token,
        idempotency_key="0" * 32,
        identity="",
        attempt=1,
        remaining_s=lambda: 0.0,
        still_leading=lambda: False,
    )


def test_i5_delete_needs_higher_token(vault: Vault) -> None:
    vault.put("a", 7)
    assert vault.delete("a", 6) is Decision.FENCED
    assert vault.delete("a", 7) is Decision.FENCED
    assert vault.read_object_token("a") == 7
    assert vault.delete("a", 8) is Decision.DELETED
    assert vault.delete("a", 9) is Decision.ABSENT
    told = [(each.pid, each.token, each.decision.value) for each in vault.list_delete_requests("a")]
    assert told == [
        (os.getpid(), 6, "fenced"),
        (os.getpid(), 7, "fenced"),
        (os.getpid(), 8, "deleted"),
        (os.getpid(), 9, "absent"),
    ]


def test_i5_an_object_is_not_replaced_under_a_lower_token(vault: Vault) -> None:
    assert vault.put("a", 7)
    assert not vault.put("a", 6)
    assert vault.read_object_token("a") == 7


async def test_gated_cleanup_with_stale_token_is_fenced(vault: Vault) -> None:
    handler = vault_handler.VaultHandler(vault)
    vault.put("a", 1)
    vault.close_gate(Point.CLAIMED, "a")
    cleaning = asyncio.create_task(handler.clean(call("a", 2)))
    await eventually(lambda: vault.pid_at_gate(Point.CLAIMED, "a") is not None, 10)
    assert vault.read_object_token("a") == 1
    assert vault.put("a", 3), "it was made anew meanwhile"
    vault.open_gate(Point.CLAIMED, "a")
    assert (await cleaning).verdict is Verdict.FAILED
    assert vault.read_object_token("a") == 3


async def test_handler_reports_done_then_already_gone(vault: Vault) -> None:
    handler = vault_handler.VaultHandler(vault)
    vault.put("a", 1)
    assert (await handler.clean(call("a", 2))).verdict is Verdict.DONE
    assert (await handler.clean(call("a", 3))).verdict is Verdict.ALREADY_GONE


def test_a_key_is_a_plain_name(vault: Vault) -> None:
    handler = vault_handler.VaultHandler(vault)
    assert handler.canonical_target({"key": "a-1"}) == "vault:/a-1"
    for parameters in ({}, {"key": "../a"}, {"key": "a", "more": "b"}):
        with pytest.raises(InvalidParametersError):
            handler.canonical_target(parameters)


def test_plug_in_is_found_only_on_sys_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert load_installed_handler_factory(vault_handler.KIND) is None, "no node has it by itself"
    vault_handler.install_vault_plug_in(tmp_path / "plug-ins")
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path / "plug-ins")])
    factory = load_installed_handler_factory(vault_handler.KIND)
    assert factory is vault_handler.create_handler
    with pytest.raises(ValueError, match="needs the option `folder`, and accepts no other"):
        factory({}, "vault")
