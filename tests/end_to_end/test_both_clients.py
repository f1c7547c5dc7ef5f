"""New things, `use` and tickets, in Python and in Node.js, against a real node that enforces grants."""

import getpass
import re
import shutil

import garbagetruck
from garbagetruck.base.hosts import get_holder_hostname
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client import CleanupSettings
from tests.end_to_end.apps import refuses
from tests.integration.temporary.support import TICKETS, contents, goes, holders, mode_of, sent, standing
from tests.support.waiting import until
from tests.unit.api.callers import token

# -- New things --------------------------------------------------------------------------------------------------------


def test_things_are_private_and_go(app, node):
    with app.temp_dir(prefix="a-", suffix=".d") as work, app.temp_file(prefix=None, suffix=None) as file:
        assert re.fullmatch(rf"{node.files}/a-gt0[a-z2-7]{{13}}\.d", str(work))
        assert (mode_of(work), mode_of(file), len(file.path.name)) == (0o700, 0o600, 16)
        assert (work.lease.resource, work.lease.holder) == (str(work), f"app-temp@{get_holder_hostname()}")
        assert work.lease.session_id == file.lease.session_id
        (work / "x").touch()
    refuses("^(RuntimeError|INVALID_ARGUMENT) .*only within the (`with` )?block", file.keep)
    goes(work, file)


def test_i1_only_finished_scratch_has_the_scratch_grace(new_app, variables, admin, monkeypatch, request):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", name := f"scratch-{request.node.callspec.id}")
    admin.namespaces.set(name, cleanup=CleanupSettings(grace_ms_min=900_000, scratch_grace_ms=1))
    with new_app("env", f"GARBAGETRUCK_NAMESPACE={name}") as app:
        with app.temp_file() as ticketed, app.use(ticketed.hand_over("1h")) as received:
            received.end_ticket()
        with app.temp_dir() as shared, app.use(shared, grace=7), app.use(shared, grace=7):
            pass
        with app.temp_dir(grace=0.1) as finished:
            (finished / "part").touch()
            app.use(finished / "part").leave()
        killed = app.temp_dir(ttl=1)
        goes(finished)
    with garbagetruck.connect_sync(timeout=30) as truck:
        until(lambda: not list(truck.list_leases()))
        assert {each.name: each.grace_ms for each in truck.resources.list()} == {
            str(each): 900_000 for each in (ticketed, shared, killed)
        }
    (warning,) = app.warnings
    assert f"the grace of 7s has no effect, because namespace {name} waits at least 15m" in warning


def test_block_without_labels_names_its_program(app, admin):
    with app.temp_file() as plain, app.temp_file(labels={"job": "7"}) as labelled:
        script = "app.py" if app.is_python else "app.mjs"
        assert admin.resources.get(str(plain)).labels == {"program": f"{getpass.getuser()}:{script}"}
        assert admin.resources.get(str(labelled)).labels == {"job": "7"}


def test_folder_goes_after_kill(new_app, variables):
    with new_app() as app:
        work = app.temp_dir(ttl=1)
        assert work.path.is_dir()
    goes(work)


def test_mode_holds_and_a_missing_dir_is_made_like_its_parent(app, folder, monkeypatch):
    folder.chmod(0o2770)
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(folder / "a/b"))
    with app.temp_file(mode=0o1666) as file:
        assert (file.path.parent, mode_of(file.path.parent), mode_of(file)) == (folder / "a/b", 0o2770, 0o1666)


def test_bad_argument_is_named(app):
    for name, values in {"prefix": ["../"], "suffix": ["/x"], "mode": ["w"], "dir": ["gs://b/", "s3:/media"]}.items():
        for value in values:
            refuses(f"^INVALID_ARGUMENT {name}: ", app.temp_file, **{name: value})
    for mode in (600, 644, 777, 1777, 2770):
        refuses(f'^INVALID_ARGUMENT mode: .*(write 0o{mode}|with the "0o")', app.temp_file, mode=mode)


def test_refusals_list_the_choices_and_write_nothing(app, node, tmp_path):
    for each in (copy := tmp_path / "copy", stranger := tmp_path / "stranger"):
        each.mkdir()
    shutil.copy(node.files / ID_FILE, copy)
    (stranger / ID_FILE).write_text("0" * 32)
    causes = dict.fromkeys((tmp_path, "s3://b/"), "lies in no root that GarbageTruck cleans; you may use")
    causes |= {copy: "only a copy of the nodes' root", stranger: "another cluster", node.flat: "directories"}
    for place, cause in causes.items():
        refuses(f"^INVALID_ARGUMENT .*{cause}.*{node.files}", app.temp_dir, place)
    with app.temp_dir() as work:
        refuses("^TARGET_OVERLAPS .*work.path / name", app.temp_file, work)
        assert (contents(tmp_path), contents(node.flat), contents(work.path)) == ([copy, stranger], [], [])


def test_grant_decides_name_holder_and_default(app, node, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("sender"))
    with app.temp_file() as file:
        assert (file.path.parent, file.lease.resource) == (node.files / "in", f"uploads/{file.path.name}")
        assert file.lease.holder.startswith("sender-temp@")
    refuses(f"^PERMISSION_DENIED .*you may use: {node.files}/in\n", app.temp_file, node.files)


def test_session_that_was_closed_is_opened_again(app, admin):
    (first := app.temp_file(ttl=600)).leave()
    admin.sessions.close(first.lease.session_id)
    with app.temp_file(ttl=600) as second:
        assert second.lease.session_id != first.lease.session_id


def test_names_in_a_bucket(app, admin, folder):
    with app.temp_file("s3://media/tmp/", suffix=".jpg") as upload, app.use(upload.hand_over("1m")) as got:
        assert re.fullmatch(r"tmp/gt0\w{13}\.jpg", key := got.get("key"))
        assert (str(got), got.get("bucket")) == (f"s3://media/{key}", "media")
        assert admin.resources.get(got.lease.resource).cleanup.parameters["key"] == key
        refuses("use its `bucket` and `key`", upload.get, "path")
        refuses("^INVALID_ARGUMENT .*a bucket cannot rename", upload.keep_as, folder / "new")
        got.end_ticket()
    with app.temp_dir("s3://media/tmp") as work, app.use(f"{work}a") as part:
        refuses("part of a leased folder; keep the folder, or copy it to a key outside the folder", part.keep)
        assert (prefix := work.get("key")).endswith("/")
        assert admin.resources.get(part.lease.resource).cleanup.parameters["prefix"] == prefix
    refuses("s3://media/tmp/", app.temp_file, "s3://media/other/")


# -- Use and keep ------------------------------------------------------------------------------------------------------


def test_untracked_thing_needs_no_lease(app, folder, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (path := folder / "permanent").touch()
    (like_a_ticket := tmp_path / "gtt_report").touch()
    for given, found in ((path, path), (path.as_uri(), path), (like_a_ticket.name, like_a_ticket)):
        with app.use(given) as file:
            assert (file.lease, file.path) == (None, found)


def test_i21_keep_that_may_not_be_recorded_is_refused(app, admin, folder, monkeypatch):
    for path in (untracked := folder / "untracked", leased := folder / "leased"):
        path.touch()
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("receiver"))
    with app.use(untracked) as file:
        refuses("^PERMISSION_DENIED", file.keep)
        assert standing(admin, untracked) == "untracked"
    with admin.use(untracked) as theirs:
        theirs.keep()
    with app.use(untracked) as file:
        file.keep()
    with app.use(leased) as file:
        admin.acquire(str(leased), ttl=600, cleanup=garbagetruck.Cleanup("file", path=leased))
        refuses("^PERMISSION_DENIED", file.keep)


def test_i15_lost_thing_is_neither_used_nor_kept_nor_handed_over(app, admin):
    """No heartbeat has told of the loss yet. Python then asks the cluster; Node.js passes on the refusal."""
    work = app.temp_dir(ttl=600)
    admin.resources.forget(str(work), force=True, reason="as if it had been cleaned")
    (work / "log").write_text("tail")
    for each in (work, work / "log"):
        refuses("^lost .*is lost", app.use, each)
    refuses("^lost" if app.is_python else "^GONE", work.hand_over, "1h")
    refuses("^lost", work.keep)
    refuses("^lost", work.leave)


# -- Tickets -----------------------------------------------------------------------------------------------------------


def test_tickets_pass_between_languages_and_grants(app, node, admin, monkeypatch):
    with node.client("sender") as sender, sender.temp_file() as file:
        first, second = file.hand_over("7d"), file.hand_over("7d")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("receiver"))
    refuses("^PERMISSION_DENIED", app.use, file)
    app.use(first).leave()
    for warnings in (0, 1):  # while the other ticket holds the file, the first can be delivered again
        with app.use(f"{first}\n") as got:
            assert (got.path, str(app.warnings).count("was used before")) == (file.path, warnings)
            got.end_ticket()
        assert holders(admin, file.lease.resource) == [TICKETS]
    with app.use(second) as got:
        third = got.hand_over("1h30m")
        got.end_ticket()
    assert [each.ttl for each in admin.list_leases(resource=file.lease.resource)] == [90 * 60]
    with garbagetruck.use(third) as got:
        got.end_ticket()
    goes(file)
    refuses("^GONE", app.use, first)


def test_thing_goes_when_its_ticket_expires(app, admin):
    ticket, path = sent(ttl="200ms")
    until(lambda: admin.resources.get(str(path)).state == "cleaned")
    refuses("^GONE .*had expired", app.use, ticket)


def test_i17_damaged_ticket_is_named_and_never_shown(app, admin):
    ticket, path = sent()
    for text in (ticket[:-9], "gtt_ä", "gtt_"):
        refuses("^INVALID_ARGUMENT ticket: ", app.use, text)
    for at in (5, 20, len(ticket) // 2, len(ticket) - 1):
        refuses("^INVALID_ARGUMENT", app.use, ticket[:at] + "AB"[ticket[at] == "A"] + ticket[at + 1 :])
    for text in (f'"{ticket}"', f"b'{ticket}'", f"ticket={ticket}", f'{{"a/b": "{ticket}"}}', ticket[:30]):
        for call, field in ((app.use, "ticket"), (app.temp_file, "")):
            assert ticket[:12] not in refuses(f"^INVALID_ARGUMENT {field}", call, text)
    for call in (app.use, app.temp_file):
        assert ticket[:12] not in refuses("^INVALID_ARGUMENT", call, {"ticket": ticket})
    assert ticket[:12] not in refuses(rf"{ticket[:8]}\[hidden]", app.use, f"/no/{ticket}")
    assert holders(admin, path) == [TICKETS]
