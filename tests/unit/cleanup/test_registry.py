"""Handlers by name: made from settings, asked for targets, started and stopped together."""

import asyncio
import importlib.metadata
import inspect
import threading
from collections.abc import Mapping
from importlib.metadata import EntryPoint, EntryPoints
from typing import ClassVar, override

import pytest

from garbagetruck.cluster.cleanup.registry import (
    ENTRY_POINT_GROUP,
    HandlerDisabledError,
    HandlerFactory,
    HandlerFaultError,
    HandlerRegistry,
    Registered,
    UnknownHandlerError,
    build_registry,
    load_installed_handler_factory,
)
from garbagetruck.cluster.cleanup.wrappers import OnOwnLoop, Retirable
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import Handler, InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.records import CleanupSpec
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler


def settings(name: str = "probe", kind: str = "probe", **options: object) -> HandlerSettings:
    return HandlerSettings(name=name, kind=kind, options=options)


def build(*handlers: HandlerSettings, factory: HandlerFactory | None = None) -> HandlerRegistry:
    return build_registry(handlers, run_blocking=run_directly, find_factory=lambda _kind: factory)


def make_probe(_options: Mapping[str, object], name: str) -> Handler:
    return ProbeHandler(name)


def test_complete_adds_target_and_sorts_parameters() -> None:
    registry = build(settings(), factory=make_probe)
    spec = registry.resolve_cleanup("probe", {"name": "x", "also": "y"})
    assert spec == CleanupSpec("probe", (("also", "y"), ("name", "x")), "probe:/x")


@pytest.mark.parametrize("kind", ["worker", "kubernetes", "azure"])
def test_plug_in_overrides_newer_built_in_kind(kind: str) -> None:
    assert build(settings(kind=kind), factory=make_probe).canonical_target("probe", {"name": "x"}) == "probe:/x"


def test_unknown_handler_error_lists_known_ones() -> None:
    registry = build(settings("one"), settings("two"), factory=make_probe)
    with pytest.raises(UnknownHandlerError, match="registered handlers: one, two") as caught:
        registry.resolve_cleanup("three", {})
    assert (caught.value.handler, caught.value.known) == ("three", ("one", "two"))
    assert registry.find("three") is None


def test_bad_parameters_are_the_clients_fault() -> None:
    with pytest.raises(InvalidParametersError):
        build(settings(), factory=make_probe).resolve_cleanup("probe", {})


class CrookedHandler(ProbeHandler):
    """Gives whatever target it was told to."""

    target: ClassVar[str] = ""

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        if not self.target:
            raise RuntimeError("boom")
        return self.target


@pytest.mark.parametrize(
    "target", ["", "x", "probe:x", "file:/x", "probe:/", "probe://x", "probe:/a/../b", "probe:/a/"]
)
def test_non_canonical_target_is_handler_fault(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CrookedHandler, "target", target)
    registry = build(settings(), factory=lambda _options, name: CrookedHandler(name))
    with pytest.raises(HandlerFaultError, match="broke its contract"):
        registry.resolve_cleanup("probe", {"name": "x"})


@pytest.mark.parametrize("target", ["probe:/" + "a" * 5_000, "probe:/" + "/".join("a" * 200)])
def test_overlong_target_is_client_error(target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CrookedHandler, "target", target)
    registry = build(settings(), factory=lambda _options, name: CrookedHandler(name))
    with pytest.raises(InvalidParametersError, match="too long"):
        registry.resolve_cleanup("probe", {"name": "x"})


# -- settings ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (settings("f", "file"), "handlers.f: .*roots"),
        (settings("f", "file", roots="/srv"), "handlers.f.roots: "),
        (settings("f", "file", roots=[]), "handlers.f.roots: has 0 entries"),
        (settings("f", "file", roots=["srv"]), "handlers.f.roots: 'srv' is not the absolute path of a folder"),
        (settings("f", "file", roots=["/"]), "is not the absolute path of a folder below /"),
        (settings("f", "file", roots=["/a/../b"]), "without `..`"),
        (settings("f", "file", roots=["/a/x", "/b/x"]), "two roots are called 'x'"),
        (settings("f", "file", roots=["/a/x", "/a/x/y"]), "lies within"),
        (settings("f", "file", roots=["/a"], directory=True), "handlers.f.*unknown field `directory`"),
        (settings("f", "file", roots=["/a"], directories="yes"), "handlers.f.directories: "),
        (settings("p", "none"), "handlers.p.kind: 'none' is not known; use one of file, grpc, http, "),
    ],
)
def test_bad_settings_are_refused_with_remedy(given: HandlerSettings, expected: str) -> None:
    with pytest.raises(HandlerSettingsError, match=expected) as caught:
        build(given)
    assert caught.value.remedy


def test_roots_may_be_shared_but_not_nested() -> None:
    build(settings("a", "file", roots=["/srv/x"]), settings("b", "file", roots=["/srv/x/"], directories=True))
    with pytest.raises(HandlerSettingsError, match=r"/srv/x/y \(handlers.b\) lies within /srv/x \(handlers.a\)"):
        build(settings("a", "file", roots=["/srv/x"]), settings("b", "file", roots=["/srv/x/y"]))


def test_plug_in_error_names_handler() -> None:
    def refuse(_options: Mapping[str, object], _name: str) -> Handler:
        raise ValueError("bucket: is missing; name one")

    with pytest.raises(
        HandlerSettingsError, match=r"handlers\.probe: the handler could not be created: bucket: is missing"
    ):
        build(settings(), factory=refuse)


def test_factory_must_return_handler() -> None:
    with pytest.raises(HandlerSettingsError, match="returned object, which is not a Handler"):
        build(settings(), factory=lambda _options, _name: object())  # type: ignore[arg-type, return-value]


def test_check_reports_problems_by_handler_name() -> None:
    handler = ProbeHandler()
    handler.problems = ("the folder is away",)
    registry = HandlerRegistry([Registered(settings(), handler)])
    assert registry.check() == [("probe", "the folder is away")]


def test_raising_check_does_not_stop_other_checks() -> None:
    class Broken(ProbeHandler):
        @override
        def check(self) -> tuple[str, ...]:
            raise RuntimeError("boom")

    other = ProbeHandler()
    other.problems = ("the folder is away",)
    registry = HandlerRegistry([Registered(settings("a"), Broken()), Registered(settings("b"), other)])
    assert registry.check() == [("a", "the handler's check() raised RuntimeError('boom')"), ("b", "the folder is away")]


# -- entry points -----------------------------------------------------------------------------------------------


def offer(monkeypatch: pytest.MonkeyPatch, *values: str) -> None:
    found = EntryPoints(EntryPoint("probe", value, ENTRY_POINT_GROUP) for value in values)
    monkeypatch.setattr(importlib.metadata, "entry_points", found.select)


def test_a_kind_is_found_by_entry_point(monkeypatch: pytest.MonkeyPatch) -> None:
    offer(monkeypatch, f"{__name__}:make_probe")
    registry = build_registry([settings()], run_blocking=run_directly)
    assert registry.resolve_cleanup("probe", {"name": "x"}).target == "probe:/x"


def test_uninstalled_kind_has_no_factory(monkeypatch: pytest.MonkeyPatch) -> None:
    offer(monkeypatch)
    assert load_installed_handler_factory("probe") is None


def test_duplicate_plug_in_kind_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    offer(monkeypatch, f"{__name__}:make_probe", f"{__name__}:build")
    with pytest.raises(HandlerSettingsError, match="several installed distributions offer"):
        build_registry([settings()], run_blocking=run_directly)


def test_plug_in_import_error_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    offer(monkeypatch, "no_such_module_anywhere:make")
    with pytest.raises(HandlerSettingsError, match="no_such_module_anywhere"):
        build_registry([settings()], run_blocking=run_directly)


# -- starting and stopping --------------------------------------------------------------------------------------


class NotingHandler(ProbeHandler):
    """Notes when it is started and stopped, in a list that it shares."""

    def __init__(self, name: str, notes: list[str], failing: str = "") -> None:
        super().__init__(name)
        self._notes = notes
        self._failing = failing

    @override
    async def start(self) -> None:
        self._notes.append(f"start {self.name}")
        if self._failing == "start":
            raise OSError("no disk")

    @override
    async def probe(self) -> None:
        if self._failing == "probe":
            raise ValueError("no fence")

    def mend(self) -> None:
        self._failing = ""

    @override
    async def stop(self) -> None:
        self._notes.append(f"stop {self.name}")
        if self._failing == "stop":
            raise OSError("no disk")


def noting(notes: list[str], **failing: str) -> HandlerRegistry:
    return HandlerRegistry(
        [Registered(settings(name), NotingHandler(name, notes, failing.get(name, ""))) for name in ("a", "b", "c")]
    )


async def test_handlers_stop_once_in_reverse_order() -> None:
    notes: list[str] = []
    registry = noting(notes)
    await registry.start()
    await registry.stop()
    await registry.stop()
    assert notes == ["start a", "start b", "start c", "stop c", "stop b", "stop a"]


async def test_broken_handler_is_disabled_until_fixed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("garbagetruck.cluster.cleanup.registry.RETRY_S_MIN", 0.01)
    notes: list[str] = []
    registry = noting(notes, a="start", b="probe")
    await registry.start()
    assert registry.disabled == {"a": "no disk", "b": "no fence"}
    with pytest.raises(HandlerDisabledError, match="'a' is disabled on this node: no disk"):
        registry.resolve_cleanup("a", {"name": "x"})
    assert registry.resolve_cleanup("b", {"name": "x"}), "it has started, so it can name its targets"
    for name in ("a", "b"):
        found = registry.find(name)
        assert found is not None
        assert isinstance(found.handler, NotingHandler)
        found.handler.mend()
    await eventually(lambda: not registry.disabled, 20)
    await registry.stop()
    assert notes.count("start b") == notes.count("stop b") == 1
    assert notes[-3:] == ["stop a", "stop c", "stop b"]


async def test_hung_handler_does_not_block_startup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Hanging(ProbeHandler):
        @override
        async def probe(self) -> None:
            await asyncio.Event().wait()

    monkeypatch.setattr("garbagetruck.cluster.cleanup.registry.START_WAIT_S", 0.01)
    registry = HandlerRegistry([Registered(settings("a"), Hanging()), Registered(settings("b"), ProbeHandler())])
    await registry.start()
    assert registry.disabled == {"a": "it has not started yet"}
    await registry.stop()


async def test_failed_stop_still_stops_other_handlers() -> None:
    notes: list[str] = []
    registry = noting(notes, b="stop")
    await registry.start()
    await registry.stop()
    assert notes[3:] == ["stop c", "stop b", "stop a"]


def test_wrappers_forward_every_handler_method() -> None:
    before = (
        OnOwnLoop(ProbeHandler(), "probe", threading.Thread),
        Retirable(ProbeHandler()),
    )
    methods = {name for name, each in vars(Handler).items() if inspect.isfunction(each) and not name.startswith("_")}
    for each in before:
        assert {name for name in methods if getattr(type(each), name) is getattr(Handler, name)} == set()
