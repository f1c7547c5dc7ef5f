"""Finds the file that an `sqlite:` address means.

Frameworks disagree about three slashes. SQLAlchemy and Django read `sqlite:///app.db` as a relative path, and Rails
reads `sqlite3:///app.db` as an absolute one. Each scheme follows its framework. If the other reading finds a file, too,
the address is refused, because the wrong database would make files in use look like garbage.
"""

import os
import re
import stat
from pathlib import Path
from urllib.parse import quote, unquote

from garbagetruck.survey.errors import Failure, SurveyError

_NEEDS_ESCAPE = re.compile(r"[%?#\x00-\x1f\x7f\udc80-\udcff]")


def find_file(dsn: str) -> Path:
    """Return the absolute path of the file that an address names. Raise `SurveyError` if it is absent or in doubt."""
    scheme, _, rest = dsn.partition(":")
    written = rest.partition("?")[0]  # the parameters are those of the application's driver
    name = unquote(written, errors="surrogateescape")
    bare = name.lstrip("/")
    if bare in ("", ":memory:") or "\0" in name:
        raise SurveyError(Failure.SETTINGS, "the SQLite address names no file", "write sqlite:FILE")
    relative = _make_absolute(bare)
    absolute = _make_absolute(f"/{bare}")
    if "=" in written and not (is_visible_file(relative) or is_visible_file(absolute)):  # it may have a password
        raise SurveyError(Failure.SETTINGS, "the SQLite address names no file that exists", "write only sqlite:FILE")
    slashes = len(name) - len(bare)
    if slashes == 2:  # noqa: PLR2004  # what follows would be a host, perhaps with a password
        shown = "FILE" if "@" in bare else bare
        remedy = (
            f"write {spell_address(shown)} for a relative path, or {spell_address(f'/{shown}')} for an absolute one"
        )
        raise SurveyError(Failure.SETTINGS, "an SQLite address cannot have two slashes before its path", remedy)
    is_in_dispute = slashes == 3  # noqa: PLR2004
    is_relative = not slashes or (is_in_dispute and scheme == "sqlite")
    meant, other = (relative, absolute) if is_relative else (absolute, relative)
    _require_file(meant, alternatives=[other, _make_absolute(rest), Path(os.path.expanduser(bare))])  # noqa: PTH111
    if is_in_dispute and is_visible_file(other) and not other.samefile(meant):
        remedy = f"write {spell_address(str(meant))} or {spell_address(str(other))}"
        raise SurveyError(Failure.SETTINGS, f"the address may mean {meant} or {other}, and both exist", remedy)
    return meant


def spell_address(path: str) -> str:
    """Return an address that can only mean this path."""
    escaped = _NEEDS_ESCAPE.sub(lambda found: quote(found[0], errors="surrogateescape"), path)
    return f"sqlite:///{escaped}" if path.startswith("/") else f"sqlite:{escaped}"


def spell_absolute_address(dsn: str) -> str:
    """Return `spell_address` of the file, without looking at the disk. Raise `SurveyError` if its path is relative."""
    scheme, _, rest = dsn.partition(":")
    name = unquote(rest.partition("?")[0], errors="surrogateescape")
    bare = name.lstrip("/")
    slashes = len(name) - len(bare)
    if not bare or "\0" in bare or slashes in (0, 2) or (slashes, scheme) == (3, "sqlite"):
        remedy = "write it with four slashes, as in sqlite:////srv/app/db.sqlite3"
        raise SurveyError(Failure.SETTINGS, "the SQLite address has no absolute path", remedy)
    return spell_address(str(Path("/", bare)))


def is_visible_file(path: Path | str) -> bool:
    """Return True if this user can see a file there. That is enough for a guess at what the user has meant."""
    return os.path.isfile(path)  # noqa: PTH113  # the text may be no path at all


def _make_absolute(name: str) -> Path:
    """Keep the path's links, which a deployment may point elsewhere later, unless a `..` depends on them."""
    path = Path(name).absolute()
    return path.resolve() if ".." in path.parts else path


def _require_file(path: Path, alternatives: list[Path]) -> None:
    try:
        mode = path.stat().st_mode
    except PermissionError as error:
        remedy = "run as a user who may enter its folders"
        raise SurveyError(Failure.PERMISSION, f"this user may not reach {path}", remedy) from error
    except OSError as error:
        remedy = "write sqlite:relative/app.db or sqlite:////absolute/app.db"
        if found := next(filter(is_visible_file, alternatives), None):
            remedy = f"for {found}, write {spell_address(str(found))}"
        raise SurveyError(Failure.NOT_FOUND, f"{path} cannot be opened: {error.strerror}", remedy) from error
    if not stat.S_ISREG(mode):
        raise SurveyError(Failure.SETTINGS, f"{path} is not a regular file", "name the database's own file")
