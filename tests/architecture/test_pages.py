"""The pages name only what exists, the manual is short and lists every page, and every library has its reason."""

import re

import pytest
from packaging.requirements import Requirement

from tests.architecture.checkout import ROOT, committed_paths, project_table


def prose(page):
    return re.sub(r"(?s)```.*?```", "", page.read_text(encoding="utf-8"))


def pages():
    return [ROOT / path for path in committed_paths() if path.suffix == ".md"]


def anchors(page):
    headings = re.findall(r"(?m)^#+ (.+)", prose(page))
    return {re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings}


def test_every_link_leads_to_a_file_and_its_heading():
    dead = []
    for page in pages():
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", prose(page)):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                dead.append(f"{page.relative_to(ROOT)}: {path}#{anchor}")
    assert not dead, "\n".join(dead)


def test_every_python_file_that_a_page_names_exists():
    paths = "".join(f"/{path}\n" for path in committed_paths())
    texts = {page: re.sub(r"[Ss]ave\s+th\w+\s+as\s[^:]*", "", prose(page)) for page in pages()}  # the reader's files
    named = [(page, name) for page, text in texts.items() for name in re.findall(r"[` ]([\w/]+\.py)`", text)]
    missing = [f"{page.relative_to(ROOT)}: {name}" for page, name in named if f"/{name}\n" not in paths]
    assert named
    assert not missing, "\n".join(missing)


def test_the_manual_lists_every_page():
    index = prose(ROOT / "docs/README.md")
    manual = [each.relative_to(ROOT / "docs") for each in pages() if each.is_relative_to(ROOT / "docs")]
    unlisted = {each.parts[0] for each in manual if f"]({each})" not in index}
    assert unlisted == {"README.md", "decisions", "examples"}


def pages_for_users():
    folders = [ROOT / "docs" / each for each in ("manual", "guides", "operations", "reference")]
    return [each for each in pages() if any(map(each.is_relative_to, folders))]


def test_the_manual_has_a_dozen_pages_and_12_000_words_at_most():
    texts = [each.read_text() for each in (ROOT / "docs/manual").glob("*.md")]
    assert 0 < len(texts) <= 12
    assert len(" ".join(texts).split()) <= 12_000


@pytest.mark.parametrize(
    "default",
    [r"extra hour|silence wait[^.]*\b(1|an) hour", r"grace[^.]{,60}15 minutes", r"(trash|window)[^.]* (7 days|a week)"],
)
def test_a_default_stands_on_one_page(default):
    """The row of an option, which begins with its name, has that option's default, too."""
    texts = {each.name: re.sub(r"(?m)^\| `.*|\]\([^)]*\)", "", prose(each)) for each in pages_for_users()}
    having = [name for name, text in texts.items() if re.search(default, " ".join(text.split()))]
    assert having == ["when-things-go.md"]


def test_no_page_for_users_speaks_of_an_old_version():
    old = re.compile(r"\b(?:version|release|clients? of|nodes? of|before|since) 0\.\d")
    assert [each.name for each in pages_for_users() if old.search(" ".join(prose(each).split()))] == []


def test_every_library_is_in_the_table():
    table, project = prose(ROOT / "CONTRIBUTING.md"), project_table()["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    assert [line for group in groups for line in group if Requirement(line).name not in table] == []
