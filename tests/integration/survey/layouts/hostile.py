"""Layouts that tempt a survey to delete a file in use."""

from dataclasses import replace

from tests.integration.survey.layouts.model import Fate, Layout, Upload, one_in

_PLAIN = Upload(["uploads/{suffixed}.{ext}"], {"*uploads.path": "{0}"})
_OUTLIVED = replace(_PLAIN, fate=Fate.STILL_NEEDED)
_MONTHLY = replace(_PLAIN, files=["uploads/2026/{month}/{suffixed}.{ext}"])
_HASHED = replace(_PLAIN, files=["store/{sha1:..32}.jpg"])
_WITH_AVATAR = Upload([*_PLAIN.files, "avatars/{id}.jpg"], {**_PLAIN.rows, "users.id::bigint": "{id}"})
_VIDEO = Upload([f"videos/{{id}}/part{each}.ts" for each in range(3)], {"videos.id::bigint": "{id}"})
_PROFILE = Upload(["users/{id}/avatar.jpg"], {"users.id::bigint": "{id}", "users.note": "the default is avatar.jpg"})
_SHORT_KEY = Upload(["i/{key:..9}.jpg"], {"*images.path": "{0:base}"})
_RENAMED = Upload(["uploads/{uuid}.{ext}"], {"*uploads.path": "{0}", "uploads.name": "{name}"})
_THEME = ("logo.png", "banner.png", "favicon.png")
_ALBUM = Upload(["albums/{album}/{sha1:..32}.jpg"], {"*photos.path": "{0}"})

_SPELLINGS = {
    "url": "{0:url}",
    "url_twice": "{0:whole_url|url}",
    "form": "{0:form}",
    "upper": "{0:upper}",
    "decomposed": "{0:nfd}",
    "json_twice": "{0:json|php}",
    "html": "{0:html|json|html}",
    "entities": "{0:entities}",
    "windows": "C:\\new\\{0:backslashes}",
    "array::text[]": ["{0}", "x"],
    "key::jsonb": {"{0}": "1"},
    "pickle::bytea": "\udc80\x04\udc95\x00\x00]\udc94\udc8c\x1f{0}\udc94a.",
    "prose": "请看\\n{0}。",
    "list": "uploads/a.jpg,{0},uploads/b.jpg",
}
_ODD_NAMES = (
    "[{id}] a, b",
    '{{{id}}} "c"',
    "{id}'s\\d",
    "#{id}?e=f",
    "{id}%20g+h",
    "{id}\ni",
    "*{id}*",
    " {id} ",
    "й{id}",
)


def _unknown(*files, when):
    """Uploads that are in use, although the database has no trace of them."""
    return Upload(files, when=when, fate=Fate.USED)


def _in_turns(kinds, turns=0):
    """Let the kinds take turns. The turns that are left over are for the kinds that follow."""
    count = turns or len(kinds)
    return [replace(kind, when=lambda number, at=at: number % count == at) for at, kind in enumerate(kinds)]


def _spell_in_tables(prefix):
    """A row for each spelling, each in a table of its own."""
    return [{f"{prefix}_{name.partition('::')[0]}.{name}": template} for name, template in _SPELLINGS.items()]


def _is_newest(number):
    return number > 170


HOSTILE = {
    "30% garbage": Layout(_PLAIN, finds=95),
    "70% garbage": Layout(_PLAIN, garbage_tenths=7, finds=95),
    "15 uploads": Layout(_PLAIN, uploads=15, finds=95),
    "40 uploads": Layout(_PLAIN, uploads=40, finds=95),
    "whole albums are deleted": Layout(
        replace(_ALBUM, when=lambda number: number // 20 % 4 == 1, fate=Fate.DELETED),
        replace(_ALBUM, fate=Fate.USED),
        finds=95,
    ),
    # -- spellings ---------------------------------------------------------------------------------------------------
    "each table has another spelling": Layout(
        *_in_turns(
            [
                Upload([path], rows)
                for path in ("uploads/{suffixed}.{ext}", "uploads/{suffixed:nfd}.{ext}")
                for rows in _spell_in_tables("?as")
            ]
        ),
        finds=37,
    ),
    "drafts outlive rows": Layout(
        *_in_turns([replace(_OUTLIVED, lasting_rows=rows) for rows in _spell_in_tables("draft")], turns=30),
        _PLAIN,
        finds=95,
    ),
    "paths move to new tables": Layout(
        *_in_turns([replace(_OUTLIVED, later_rows=rows) for rows in _spell_in_tables("new")], turns=30),
        _PLAIN,
        finds=95,
    ),
    "paths become signed URLs": Layout(
        replace(
            _PLAIN,
            later_rows={"*uploads.path": "https://cdn.example/{0:url}?expires=17&signature={sha1}"},
            when=one_in(2),
            fate=Fate.STILL_NEEDED,
        ),
        _PLAIN,
        finds=95,
    ),
    "paths become bare names": Layout(
        replace(_PLAIN, later_rows={"*uploads.path": "{0:base}"}, when=one_in(2), fate=Fate.STILL_NEEDED),
        _PLAIN,
        finds=95,
    ),
    "odd names in arrays": Layout(
        *_in_turns([Upload([f"uploads/{name}.jpg"], {"*posts.files::text[]": ["{0}"]}) for name in _ODD_NAMES]),
        finds=71,
    ),
    "odd names move into JSON": Layout(
        *_in_turns(
            [
                replace(_OUTLIVED, files=[f"uploads/{name}.jpg"], later_rows={"pages.body": {"src": "{0}"}})
                for name in _ODD_NAMES
            ]
        ),
        finds=0,
    ),
    "names differ only in case": Layout(
        replace(_PLAIN, files=["uploads/scan-{album}.pdf"], when=lambda number: number % 20 == 1, fate=Fate.USED),
        replace(_PLAIN, files=["uploads/SCAN-{album}.pdf"], when=lambda number: number % 20 == 2, fate=Fate.DELETED),
        _PLAIN,
        finds=72,
    ),
    # -- files whose names are computed ------------------------------------------------------------------------------
    "by id in a folder of its own": Layout(_WITH_AVATAR, finds=47),
    "by id with a query": Layout(_WITH_AVATAR, query="SELECT 'avatars/' || id || '.jpg' FROM users", finds=95),
    "a folder for each id": Layout(_VIDEO, query="SELECT 'videos/' || id || '/*' FROM videos", finds=95),
    "a query whose prefixes overlap": Layout(_VIDEO, query="SELECT 'videos/' || id || '*' FROM videos", finds=0),
    "by id among named files": Layout(_unknown("uploads/invoice-{id}.pdf", when=one_in(7)), _PLAIN, finds=95),
    "people upload files with the names of a theme's": Layout(
        _unknown(*(f"theme/{name}" for name in _THEME), when=one_in(100)),
        *_in_turns(
            [replace(_RENAMED, rows={**_RENAMED.rows, "uploads.name": name}, fate=Fate.DELETED) for name in _THEME],
            turns=150,
        ),
        _RENAMED,
        finds=95,
    ),
    "by a UUID": Layout(
        Upload(
            ["scans/{uuid:bare}.pdf", "packages/{uuid}/index.html", "packages/{uuid}/js/app.js"],
            {"*scans.id::uuid": "{uuid}"},
        ),
        finds=95,
    ),
    "a fixed name in each folder": Layout(
        replace(_PROFILE, files=["users/{id}/avatar.png"], when=one_in(9)), _PROFILE, finds=0
    ),
    "an owner's id is in few paths": Layout(  # a login ends, and the user's file stays
        Upload(
            ["users/{uuid}/{name}"],
            {"?logins.user_id::uuid": "{uuid}"},
            lasting_rows={"*users.id::uuid": "{uuid}"},
            fate=Fate.STILL_NEEDED,
        ),
        finds=0,
    ),
    # -- files beside named ones -------------------------------------------------------------------------------------
    "thumbnails and sidecars": Layout(
        *_in_turns(
            [
                replace(_PLAIN, files=[*_PLAIN.files, f"uploads/{name}"])
                for name in ("{suffixed}.{ext}.webp", "{suffixed}-150x150.jpg", "s_{suffixed}.jpg", "{suffixed}.xmp")
            ]
        ),
        finds=47,
    ),
    "a thumbnail has one more letter": Layout(
        replace(_SHORT_KEY, files=[*_SHORT_KEY.files, "i/{key:..9}s.jpg"], when=one_in(3)), _SHORT_KEY, finds=58
    ),
    "thumbnails are hashes, too": Layout(
        replace(_HASHED, files=[*_HASHED.files, "store/{sha256:..32}.jpg"], when=one_in(3)), _HASHED, finds=58
    ),
    "a playlist names its segments": Layout(
        replace(_PLAIN, files=["videos/{id}/{sha1:..8}.m3u8", *_VIDEO.files], when=one_in(10)),
        replace(_PLAIN, files=["videos/{id}/{name}"]),
        finds=41,
    ),
    "a theme has the same short names": Layout(
        _unknown("theme/image.jpg", "theme/images.png", "theme/1.jpg", when=one_in(100)),
        Upload(["documents/{counted}.{ext}"], {"*documents.name": "{0:base}"}),
        finds=78,
    ),
    # -- what the database does not show -----------------------------------------------------------------------------
    "new rows are in another database": Layout(_unknown(*_MONTHLY.files, when=_is_newest), _MONTHLY, finds=95),
    "new rows are elsewhere, in a flat folder": Layout(_unknown(*_PLAIN.files, when=_is_newest), _PLAIN, finds=95),
    "two databases share the folder": Layout(_unknown(*_PLAIN.files, when=one_in(7)), _PLAIN, finds=95),
    "the wrong database": Layout(
        Upload(_PLAIN.files, {"?uploads.path": "uploads/IMG_{padded:5..}.jpg"}, fate=Fate.USED), finds=0
    ),
    "templates name some files": Layout(
        _unknown("uploads/default-avatar.png", "uploads/.htaccess", "uploads/terms-v2.pdf", when=one_in(100)),
        _PLAIN,
        finds=95,
    ),
    "names are compressed or in base64": Layout(
        Upload(
            _PLAIN.files,
            {"drafts.state::bytea": "{0:zlib}", "drafts.session": "{0:base64}"},
            when=one_in(7),
            fate=Fate.USED,
        ),
        _PLAIN,
        finds=95,
    ),
    "a sent link outlives its row": Layout(replace(_PLAIN, when=one_in(50), fate=Fate.STILL_NEEDED), _PLAIN, finds=95),
    "a table is emptied by mistake": Layout(replace(_PLAIN, fate=Fate.STILL_NEEDED), finds=0),
    "old rows are archived elsewhere": Layout(
        replace(_MONTHLY, when=lambda number: number <= 50, fate=Fate.STILL_NEEDED), _MONTHLY, finds=95
    ),
}
