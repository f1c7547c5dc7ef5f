"""`scan`, and a cluster with its declaration, on real applications, with a role that can only read."""

import json
import re
import subprocess
import sys
import tomllib
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from garbagetruck.survey.databases.opening import open_database
from tests.applications.application import CHANGES, fill_application
from tests.applications.cluster import running_cluster
from tests.applications.databases import create_in_mariadb, create_in_postgres
from tests.support.mysql import PASSWORD
from tests.support.surveys import declare

pytestmark = pytest.mark.long

COLUMNS = {
    "wagtail": {
        "wagtail_site_eventpage.brochure",
        "wagtaildocs_document.file",
        "wagtailimages_image.file",
        "wagtailimages_rendition.file",
    },
    "django": {
        "django_site_article.attachment",
        "django_site_contract.scan",
        "django_site_photo.image",
        "django_site_poster.image",
        "django_site_receipt.file",
    },
    "rails": {"active_storage_blobs.key"},
}
HISTORIES = {
    "wagtail": {"wagtailcore_revision"},
    "django": {"django_site_historicalcontract", "reversion_version"},
    "rails": set(),
}
"""The tables from which a file can come back."""
RUNS = {
    "wagtail": ("wagtail", create_in_postgres),
    "django": ("django", create_in_postgres),
    "django on MariaDB": ("django", create_in_mariadb),
    "rails": ("rails", create_in_postgres),
}


class Scan(NamedTuple):
    """What one scan has printed and written, and how the application was before and after it."""

    report: dict
    declaration: str
    before: object
    after: object

    def accept_suggestions(self):
        return re.sub(r"^# (?=(?:query|ignore|unnamed) = )", "", self.declaration, flags=re.MULTILINE)

    def declare(self, *, with_suggestions):
        text = self.accept_suggestions() if with_suggestions else self.declaration
        (options,) = tomllib.loads(text)["handlers"]["app"]["references"].values()
        del options["place"]
        return declare(**options)


@pytest.fixture(scope="module", params=RUNS)
def run(request):
    return RUNS[request.param]


@pytest.fixture
def site(run):
    return run[0]


@pytest.fixture(scope="module")
def application(run, tmp_path_factory):
    with fill_application(*run, tmp_path_factory.mktemp("application")) as application:
        yield application


@pytest.fixture(scope="module")
def scan(application):
    file = application.folder.with_name("handlers.toml")
    before = take_fingerprint(application)
    report = run_scan(application.folder, application, "--declare", file)
    return Scan(report, file.read_text(), before, take_fingerprint(application))


def run_scan(folder, application, *flags):
    command = [Path(sys.executable).with_name("garbagetruck"), "scan", "--folder", folder, "--older-than", "0s"]
    command += ["--database", application.database.reader_url, "-o", "json", *flags]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert PASSWORD not in done.stdout + done.stderr
    return json.loads(done.stdout)


def take_fingerprint(application):
    statuses = {each: each.stat() for each in (application.folder, *application.folder.rglob("*"))}
    times = {path: (status.st_size, status.st_mtime_ns) for path, status in statuses.items()}
    return times, application.database.fingerprint()


def test_the_application_has_all_that_it_needs_and_some_garbage(application):
    assert set(application.needed) < application.list_paths()


def test_the_scan_finds_exactly_the_file_fields(site, scan):
    assert {each["column"] for each in scan.report["columns"]} == COLUMNS[site]
    assert set(scan.declare(with_suggestions=False).columns) == COLUMNS[site]
    assert scan.report["missing"]["count"] == 0


def test_the_scan_changes_nothing(scan):
    assert scan.after == scan.before


def test_the_declaration_has_no_password_and_only_suggests(scan):
    declared = scan.declare(with_suggestions=False)
    assert declared == declare(columns=declared.columns)
    assert PASSWORD not in scan.declaration


def test_no_file_in_use_is_unexplained(application, scan, tmp_path):
    """The report has only samples, so a second scan gets a folder without the garbage."""
    unexplained = {name for each in scan.report["prefixes"] for name in each["unexplained"]["samples"]}
    assert unexplained
    assert unexplained.isdisjoint(application.needed)
    for path in application.needed:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).touch()
    report = run_scan(tmp_path, application)
    assert sum(report[each]["count"] for each in ("referenced", "derived", "mentioned")) == len(application.needed)


def test_drafts_and_histories_mention_their_files(site, application, scan):
    """A short name may be credited to another table that has it, too."""
    tables = {each["name"]: each["place"].partition(".")[0] for each in scan.report["mentions"]}
    assert {tables[path] for path in application.list_needed_as("draft", "history")} >= HISTORIES[site]
    drafts = {tables[path] for path in application.list_needed_as("draft")}
    assert drafts == ({"wagtailcore_revision"} if site == "wagtail" else set())


def test_no_draft_or_history_is_suggested_for_ignore(site, application, scan):
    patterns = scan.declare(with_suggestions=True).ignore
    with closing(open_database(application.database.reader_url)) as database:
        ignored = {each.table for each in database.list_columns() if each.is_ignored(patterns)}
    assert ignored.isdisjoint(HISTORIES[site] | {label.partition(".")[0] for label in COLUMNS[site]})


def test_i19_a_cluster_deletes_most_garbage_and_nothing_else(application, scan):
    """It changes the application, so it comes last."""
    before = application.database.fingerprint()
    with running_cluster(application, scan.accept_suggestions()) as cluster:
        cluster.wait_for_survey()
        assert application.database.fingerprint() == before

        application.do(*CHANGES, "add_field")
        cluster.wait_for_survey()
        application.do("upload")  # a file that was never named waits for a newer one
        before = application.database.fingerprint()
        cluster.wait_until_settled()
        assert application.database.fingerprint() == before
        deleted = cluster.list_deleted()
        left = application.list_paths() - set(application.needed)
        print(f"Of {len(deleted | left)} files of garbage, {len(deleted)} have gone. Left: {sorted(left)}")
        assert deleted.isdisjoint(application.needed)
        assert set(application.needed) <= application.list_paths()
        assert len(deleted) >= 0.9 * len(deleted | left), left

        application.do("revert")
        cluster.wait_for_survey()
        assert cluster.list_deleted().isdisjoint(application.needed)
        assert set(application.needed) <= application.list_paths()

    application.do("upload", "replace", "show")
    assert set(application.needed) <= application.list_paths()
