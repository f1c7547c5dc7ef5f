"""An erasure waits for the blocks on a permanent file, and their leases never make them fail, in either client."""

import pytest

import garbagetruck
from garbagetruck import NotErased
from garbagetruck.client import Limits
from tests.end_to_end.apps import refuses
from tests.integration.temporary.support import goes, holders, standing
from tests.support.waiting import until
from tests.unit.api.callers import token

REASON = "request 4711"


@pytest.fixture
def kept(admin, folder):
    with admin.temp_file(folder) as file:
        file.path.write_text("kept")
        file.keep()
    return file.path


def assert_erasure_waits(admin, path):
    with pytest.raises(NotErased):
        admin.erase(path, reason=REASON, timeout=0.5)
    assert path.exists()


def list_readings(admin):
    return [each for each in admin.list_leases() if each.resource.startswith("reading/")]


def test_i20_erasure_waits_for_a_block_that_has_kept(app, admin):
    with app.temp_file() as file:
        file.keep()
        assert_erasure_waits(admin, file.path)
    goes(file)


@pytest.mark.parametrize("namespace", ["default", "other"])
def test_i20_erasure_waits_for_a_reader_and_refuses_the_next(new_app, proxy, admin, kept, namespace):
    with new_app("env", f"GARBAGETRUCK_NAMESPACE={namespace}") as app:
        with app.use(kept) as file:
            assert file.lease is None
            assert_erasure_waits(admin, kept)
            refuses("^GONE .*is being erased", app.use, kept)
        goes(kept)


def test_i20_erasure_waits_for_the_reader_of_an_untracked_file_or_its_folder(app, admin, folder):
    for used, untracked in ((folder / "a", folder / "a"), (folder, folder / "b")):
        untracked.touch()
        with app.use(used):
            assert_erasure_waits(admin, untracked)
        admin.erase(untracked, reason=REASON)
    assert not list_readings(admin)


def test_i17_reader_learns_of_an_erasure_that_has_ended_just_before_its_lease(app, proxy, admin, kept):
    proxy.before["Acquire"] = lambda: admin.erase(kept, reason=REASON)
    refuses("^GONE", app.use, kept)
    assert not proxy.before
    until(lambda: not list_readings(admin))


def test_reader_hinders_neither_keep_as_nor_a_lease_with_a_cleanup(app, admin, kept):
    with app.use(kept):
        with admin.temp_file() as new:
            new.keep_as(kept)
        cleanup = garbagetruck.Cleanup("file", path=kept)
        admin.release(admin.acquire("again", ttl=60, cleanup=cleanup, unkeep="all"))
        goes(kept)


def test_reader_goes_on_without_a_lease(app, proxy, admin, kept, monkeypatch, request):
    proxy.fault = "no_request"
    app.use(kept).leave()
    assert proxy.struck
    proxy.recover()
    admin.namespaces.set(full := f"full-{request.node.callspec.id}", limits=Limits(leases_max=1))
    with garbagetruck.connect_sync(token=token("admin"), namespace=full) as truck:
        truck.acquire("last", ttl=600)
        with truck.use(kept):
            assert len([*truck.list_leases()]) == 1
    with garbagetruck.connect_sync(token=token("receiver")) as truck, truck.use(kept):
        assert not list_readings(admin)


def test_outage_at_the_end_fails_no_block_and_its_lease_ends_later(app, proxy, admin, kept):
    proxy.spared.add("RenewSession")
    with app.temp_file(ttl=3) as file, app.use(kept, ttl=3):
        file.keep()
        proxy.fault = "no_request"
    assert proxy.struck
    proxy.recover()
    until(lambda: not holders(admin, file.path) and not list_readings(admin))
    assert standing(admin, file.path) == "kept"


def test_lost_lease_fails_no_block(app, proxy, admin, kept):
    with app.temp_file(ttl=1) as file, app.use(kept, ttl=1):
        file.keep()
        proxy.fault = "cut"
        proxy.reconnect()
        until(lambda: not holders(admin, file.path) and not list_readings(admin))
        proxy.recover()
        app.temp_file(ttl=1).leave()  # The session has resumed.
    assert standing(admin, file.path) == "kept"
    assert not [each for each in app.warnings if "is lost" in each]


def test_i6_keep_whose_answer_is_lost_succeeds_after_its_session_has_expired(app, proxy, admin, monkeypatch):
    def has_failed_to_take_back():
        acquires = [at for at, method in enumerate(proxy.asked) if method.endswith("Acquire")]
        return acquires and "RenewSession" in proxy.asked[acquires[0] :]

    monkeypatch.setattr("tests.end_to_end.table.proxy.WRITES", {"Release", "BatchRelease"})
    with app.temp_file(ttl=1) as file:
        proxy.fault = "no_answer"
        refuses("not confirmed yet", file.keep, **({"timeout": 0.1} if app.is_python else {"timeoutMs": 100}))
        until(lambda: admin.resources.explain(str(file)).kept)
        proxy.fault = "cut"
        proxy.reconnect()
        until(lambda: not holders(admin, file.path))
        proxy.asked.clear()
        proxy.fault = "no_request"
        until(has_failed_to_take_back)
        proxy.recover()
        file.keep()
    assert standing(admin, file.path) == "kept"


def test_name_in_place_of_a_path_gets_a_hint_and_so_does_the_reverse(app, admin, folder):
    path = folder / "42.jpg"
    lease = admin.acquire("uploads/42", ttl=60, cleanup=garbagetruck.Cleanup("file", path=path))
    refuses("`use` takes a path, a URL or a ticket", app.use, "uploads/42")
    with pytest.raises(garbagetruck.ResourceNotFound, match="target of resource 'uploads/42'"):
        admin.acquire(str(path), ttl=60, existing=True)
    admin.resources.forget(lease.resource, reason="the test is over", force=True)
