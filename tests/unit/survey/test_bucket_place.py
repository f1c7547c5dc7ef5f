"""A bucket's prefix is listed whole, or the listing fails."""

import math
from types import SimpleNamespace

import pytest

from garbagetruck.base.object_stores import S3
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.bucket import BucketPlace
from garbagetruck.survey.places.lister import ListedObject, Page
from garbagetruck.survey.rules.files import Files

PHOTO = ListedObject("up/a.jpg", 3, 100.0, "etag")


def place_of(*pages):
    answers = iter(pages)

    def list_page(*_):
        if isinstance(answer := next(answers), SurveyError):
            raise answer
        return answer

    lister = SimpleNamespace(store=S3, endpoint="store", endpoint_remedy="check it", list_page=list_page)
    return BucketPlace(lister, "media", "up", warn=pytest.fail)


def test_paths_are_relative_and_leave_out_what_is_no_file():
    others = [
        ListedObject("up/folder/", 0, 1, ""),
        ListedObject("up/spark_$folder$", 0, 1, ""),
        ListedObject("up/directory", 0, 1, "", is_folder=True),
        ListedObject("up/.garbagetruck-probe", 1, 1, ""),
        ListedObject("up/odd/", 1, 1, ""),
    ]
    place = place_of(Page([PHOTO], "1"), Page([], "2"), Page([*others, PHOTO._replace(key="up/b/c")], None))
    assert [(each.path, each.size) for each in place.list_files()] == [("a.jpg", 3), ("b/c", 3)]
    assert [each.name for each in place.skipped] == ["odd/"]


def test_replaced_object_has_another_version():
    objects = [PHOTO, PHOTO, PHOTO._replace(etag="other"), PHOTO._replace(modified_s=101.0)]
    first, same, *replaced = (each.version for each in Files(place_of(Page(objects, None)).list_files()))
    assert first == same
    assert first not in replaced


def test_object_of_unknown_age_is_never_old():
    (file,) = place_of(Page([PHOTO._replace(modified_s=None)], None)).list_files()
    assert file.modified_s == file.changed_s == math.inf


@pytest.mark.parametrize(
    "second",
    [
        Page([], ""),
        Page([], "1"),
        Page([PHOTO._replace(key="upper/a.jpg")], None),
        SurveyError(Failure.UNREACHABLE, "no answer", "try again"),
    ],
    ids=["no token", "loop", "other prefix", "error"],
)
def test_broken_page_voids_the_listing(second):
    with pytest.raises(SurveyError, match="cannot list s3://media/up/ at store"):
        Files(place_of(Page([PHOTO], "1"), second).list_files())
