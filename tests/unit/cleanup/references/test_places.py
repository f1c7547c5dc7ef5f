"""A place is found in exactly one store, under the target that the cluster stores, or it is refused (I16, I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.cleanup.references.checks import find_place_problems
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.machine.records.operations import RecordPlace
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.cluster.replication.applier import Applier
from garbagetruck.cluster.store_comparison import Comparison
from tests.support.integrity import restored, state_of
from tests.unit.cleanup.references.stage import (
    Bucket,
    RowsHandler,
    create,
    declaring,
    register,
    register_files,
    staged,
    upload,
)


def problems_of(*handlers):
    return "\n".join(map(str, find_place_problems(HandlerRegistry(handlers))))


async def test_api_finds_a_place_by_its_targets(stage, rows, photos):
    await upload(stage, rows, photos, "a")
    references, target = stage.references, f"file:{photos}"
    (facts,) = references.list_places()
    assert (facts.target, facts.namespace, facts.is_blocked) == (target, "default", False)
    assert [references.find_place_of(target + each) for each in ("/a", "", "-old/a")] == [facts, None, None]
    assert [references.find_place_within(f"file:{each}") for each in (photos.parent, photos / "a")] == [facts, None]
    found = await references.look_up([f"{target}/a", f"{target}/b", "file:/elsewhere"])
    assert {key: each.column for key, each in found.items()} == {f"{target}/a": "photos.key", f"{target}/b": ""}
    await stage.replace_handler("app", RowsHandler())
    with pytest.raises(RowsUnavailable, match="lacks the declaration"):
        await references.look_up([f"{target}/a"])


async def test_i16_place_that_arrives_in_a_snapshot_is_known(stage):
    async with staged() as other:
        applier = Applier(machine=other.machine, monotonic_ns=lambda: 0, on_fatal=pytest.fail, meter=float, skip={})
        applier.add_listeners(other.references)
        applier.on_restored(state_of(restored(stage.machine)), 1)
        assert [each.is_declared for each in other.references.list_places()] == [False]


async def test_i16_place_follows_a_moved_root(tmp_path, rows, photos):
    async with staged(register_files(tmp_path), declaring(photos, rows), record=False) as stage:
        stores = stage.registry.stores_by_handler["file"]
        moved = Comparison(tuple(replace(each, spelling=each.prefix and "file:/old") for each in stores))
        stage.registry.set_store_comparisons({"file": moved}, (), recorded=())
        await stage.record()
        held, dropped = await upload(stage, rows, photos, "held", "dropped")
        stage.orphan(held)
        rows.keys.remove("dropped")
        await stage.settle()
        assert [each.target for each in stage.machine.recorded_places()] == ["file:/old/media/photos"]
        assert (held.exists(), dropped.exists()) == (True, False)


async def test_place_behind_a_link_is_guarded_before_the_link_is_followed(tmp_path, rows):
    held = create(tmp_path / "root/photos/held")
    (tmp_path / "link").symlink_to(tmp_path / "root")
    rows.keys.append("held")
    async with staged(
        register_files(tmp_path / "root"), declaring(tmp_path / "link/photos", rows), record=False
    ) as stage:
        stage.orphan(held)
        await stage.clean()
        assert stage.is_tracked("held")
        await stage.record()
        await stage.settle()
        assert (held.exists(), stage.is_tracked("held")) == (True, False)


async def test_place_behind_a_changed_link_is_named_by_its_real_path(stage, photos):
    stage.apply(RecordPlace("file:/earlier/photos", "app", "photos", f"{photos}/"))
    declared, earlier = stage.references.list_places()
    assert "also recorded for /earlier/photos/;" in declared.problem
    assert f"this node has the declaration for {photos}/, and no longer for /earlier/photos/;" in earlier.problem


async def test_place_behind_a_link_within_its_root_guards_the_real_folder(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "real")
    async with staged(register_files(tmp_path), declaring(tmp_path / "link/photos")) as stage:
        inside, outside = stage.orphan(tmp_path / "real/photos/a"), stage.orphan(tmp_path / "real/b")
        await stage.clean()
        assert (inside.exists(), outside.exists()) == (True, False)
        assert "write the real path" in stage.why_it_waits("a")


async def test_place_that_matches_two_stores_guards_both():
    one, other = Bucket("one"), Bucket("other")
    async with staged(register("one", one), register("other", other), declaring("s3://media/photos")) as stage:
        for name in ("one", "other"):
            stage.use((name, {"key": "photos/a"}), resource=name)
        await stage.clean()
        assert "several stores" in stage.why_it_waits("other")
        assert (one.deleted, other.deleted, stage.machine.recorded_places()) == ([], [], ())


@pytest.mark.parametrize(
    ("place", "buckets", "problem"),
    [
        ("s3://media/photos", [("a", "photos/")], ""),
        ("s3://media", [("a", "")], ""),
        ("s3://media/photos", [("a", "photos/tmp/"), ("a", "")], ""),
        ("s3://other/photos", [("a", "")], "is in no bucket"),
        ("s3://media/photos", [("a", ""), ("b", "")], "matches several stores"),
        ("s3://media/photos", [("a", ""), ("b", "photos/tmp/")], "matches several stores"),
        ("s3://media/photos", [("a", "tmp/")], "lies outside the prefixes"),
        ("s3://media/photos", [("a", "photos/tmp/")], "reaches beyond"),
    ],
)
def test_place_in_a_bucket_is_checked(place, buckets, problem):
    found = problems_of(declaring(place), *(register(f"s3-{at}", Bucket(*each)) for at, each in enumerate(buckets)))
    assert problem in found
    assert bool(found) == bool(problem)


@pytest.mark.parametrize(
    ("place", "problem"),
    [
        ("root/photos", ""),
        ("link/photos", ""),
        ("root", "is a default root"),
        ("elsewhere", "is in no root"),
        (".", "reaches beyond"),
        ("root/link/photos", "symbolic link"),
        ("open/link/photos", "another user could change"),
        ("root/worker/photos", "worker's root"),
    ],
)
def test_place_in_a_folder_is_checked(tmp_path, place, problem):
    root = tmp_path / "root"
    (root / "worker").mkdir(parents=True)
    (root / "worker" / HANDLER_FILE).touch()
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    for folder in (tmp_path, root, tmp_path / "open"):
        (folder / "link").symlink_to(root)
    found = problems_of(declaring(tmp_path / place), register_files(root, default_root=True))
    assert problem in found
    assert bool(found) == bool(problem)


def test_declarations_of_two_handlers_cannot_overlap():
    found = problems_of(
        register("s3", Bucket()), declaring("s3://media/a"), declaring("s3://media/a/b", handler="shop")
    )
    assert found.startswith("handlers.shop.references.photos.place: s3://media/a/b/ overlaps s3://media/a/")


@pytest.mark.parametrize("handler", ["app", "file"])
async def test_i16_place_is_not_surveyed_until_the_nodes_agree_on_its_stores(tmp_path, photos, monkeypatch, handler):
    async with staged(register_files(tmp_path), declaring(photos), record=False) as stage:
        monkeypatch.setattr(stage.registry, "is_undecided", handler.__eq__)
        await stage.record()
        assert (stage.references.list_surveyors(), "not agreed" in stage.problem) == ([], True)
