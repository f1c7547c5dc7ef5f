"""`erase` in a place, on the cluster that skips time, with SQLite and a folder that has a trash (I19, I20)."""

import pytest

import garbagetruck
from tests.support.skipping import *  # noqa: F403 - fixtures


@pytest.fixture
def site(declare):
    return declare(**{"except": ["defaults/"]}, query="SELECT 'small/' || key || '*' FROM photos")


@pytest.fixture
def photo(site):
    """A file that a survey has seen named."""
    file = site.upload("100% #1 (ü) 0123456789abcdef.jpg")
    site.advance("1h")
    return file


@pytest.fixture
def other(site):
    site.truck.namespaces.set("other")
    return site.truck.in_namespace("other")


def erase(site, file):
    erasure = site.truck.erase(file, reason="request 7")
    assert (erasure.state, file.exists(), list_copies(site, file)) == ("erased", False, [])
    return erasure


def mark(site, file, words):
    with pytest.raises(garbagetruck.NotErased, match=words):
        site.truck.erase(file, reason="request 7")
    assert file.exists()


def explain(site, file):
    return site.truck.resources.explain(str(file))


def list_copies(site, file):
    entries = site.line.json(f"trash list --root {site.root}")["entries"]
    return [each for each in entries if each["path"].endswith(file.name)]


@pytest.mark.parametrize("flags", ["--yes", "--dry-run"])
def test_i20_row_that_no_survey_has_seen_refuses_an_erasure(site, flags):
    file = site.upload()
    with pytest.raises(garbagetruck.TargetInUse, match=r"a row refers to .* in photos.key") as raised:
        site.truck.erase(file, reason="request 7")
    assert raised.value.metadata["column"] == "photos.key"
    assert "photos.key" in "".join(site.line(f"erase --reason x {flags}", str(file), exits=5))
    site.drop(file)
    site.advance("30d")
    assert (file.exists(), explain(site, file).resource) == (True, None)


def test_i19_refused_erasure_leaves_a_shared_file_to_its_other_row(site, photo):
    site.drop(photo)
    site.save(photo)  # Of two rows, this one is left.
    with pytest.raises(garbagetruck.TargetInUse, match="nothing was marked"):
        site.truck.erase(photo, reason="request 7")
    with site.truck.use(photo):
        site.drop(photo)
    site.advance("6d")
    assert (photo.exists(), explain(site, photo).rows[0].standing) == (True, "waiting")


def test_i20_erasure_waits_for_no_survey_and_no_undo_window(site, photo):
    site.drop(photo)
    assert "would be erased" in site.line("erase --reason test --dry-run", str(photo))[0]
    erase(site, photo)
    erase(site, photo)


def test_i20_except_refuses_an_erasure(site):
    file = site.write("defaults/user.png")
    with pytest.raises(garbagetruck.TargetInUse, match="`except`"):
        site.truck.erase(file, reason="request 7")
    assert explain(site, file).resource is None


def test_i20_database_that_cannot_be_asked_is_no_yes(site, photo):
    site.drop(photo)
    site.run("ALTER TABLE photos RENAME TO pictures")
    with pytest.raises(garbagetruck.Unavailable, match=r"nothing was marked.* photos"):
        site.truck.erase(photo, reason="request 7", timeout=1)
    site.run("ALTER TABLE pictures RENAME TO photos")
    site.advance("1h")
    assert (photo.exists(), explain(site, photo).resource) == (True, None)


def test_mention_is_reported_and_does_not_stop_an_erasure(site, photo):
    site.mention(photo)
    site.drop(photo)
    site.advance("8d")
    assert "posts.body" in erase(site, photo).targets[0].mention


def test_link_is_reported_and_does_not_stop_an_erasure(site, photo):
    photo.with_name("alias").symlink_to(photo.name)
    site.drop(photo)
    site.advance("1h")
    assert "symbolic link" in erase(site, photo).targets[0].mention


def test_star_is_reported_and_does_not_stop_an_erasure(site, photo):
    thumbnail = site.write(f"small/{photo.name}.64.png")
    site.advance("1h")
    assert "`*`" in erase(site, thumbnail).targets[0].mention


@pytest.mark.parametrize("age", ["7d2h", "12d"])
def test_i20_file_that_is_erased_in_the_trash_never_comes_back(site, photo, age):
    site.drop(photo)
    site.advance(age)
    assert (photo.exists(), len(list_copies(site, photo))) == (False, 1)
    erase(site, photo)
    assert "comes back" not in str(site.truck.resources.explain(str(photo)).rows)
    site.save(photo)
    site.advance("1d")
    assert not photo.exists()


def test_i19_row_that_comes_after_the_mark_delays_the_erasure(site, photo):
    with site.truck.use(photo):
        site.drop(photo)
        mark(site, photo, "protected by 1 lease")
        site.save(photo)
    mark(site, photo, "a row refers to the file in photos.key")
    with pytest.raises(garbagetruck.Gone, match="is being erased"), site.truck.use(photo):
        pass
    site.drop(photo)
    site.advance("1m")  # The erasure stands, so nobody repeats it.
    assert not photo.exists()


def test_cancellation_leaves_the_file_to_its_undo_window(site, photo):
    site.truck.resources.hold(str(photo), reason="lawsuit", hold_id="case")
    site.drop(photo)
    mark(site, photo, "lawsuit")
    assert "waits for no undo window" in explain(site, photo).rows[0].description
    site.line("erase --cancel --yes", str(photo))
    site.truck.resources.unhold(str(photo), "case")
    site.advance("6d")
    story = explain(site, photo)
    assert (story.resource, story.kept, story.rows[0].standing) == (None, False, "waiting")


@pytest.mark.parametrize("reader", ["owner", "guest", "first of another namespace"])
def test_i1_reader_finishes_first(site, photo, other, reader):
    if reader == "guest":
        with site.truck.use(photo) as first:
            first.hand_over("7d")
    with (site.truck if reader == "owner" else other).use(photo):
        site.drop(photo)
        with pytest.raises(garbagetruck.GarbageTruckError, match="another namespace"):
            other.erase(photo, reason="not its file")
        mark(site, photo, "protected by 1 lease" if reader == "owner" else "it is being read")
        for truck in site.truck, other:
            with pytest.raises(garbagetruck.Gone), truck.use(photo):
                pass
    site.advance("1m")
    assert not photo.exists()


def test_i20_guest_can_neither_keep_nor_hand_over_a_file_that_is_being_erased(site, photo, other):
    with site.truck.use(photo) as first, other.use(photo) as guest:
        ticket = first.hand_over("1h")
        site.drop(photo)
        mark(site, photo, "lease")
        for refused in lambda: guest.hand_over("1h"), guest.keep:
            with pytest.raises(garbagetruck.PreconditionFailed, match="is being erased"):
                refused()
    site.advance("1m")
    assert not photo.exists()
    with pytest.raises(garbagetruck.Gone), site.truck.use(ticket):
        pass


def test_i14_kept_file_is_erased_only_without_its_row(site):
    with site.truck.temp_file(site.media) as upload:
        site.save(upload.path)
        upload.keep()
    with pytest.raises(garbagetruck.TargetInUse):
        site.truck.erase(upload.path, reason="request 7")
    assert explain(site, upload.path).kept
    site.drop(upload.path)
    erase(site, upload.path)
    assert not explain(site, upload.path).kept
