"""What an `s3` handler takes from the operator, and from clients."""

import pytest

from garbagetruck.cluster.handlers.buckets import KEY_BYTES_MAX
from garbagetruck.cluster.handlers.interface import InvalidParametersError
from garbagetruck.cluster.handlers.s3 import create_handler
from garbagetruck.cluster.handlers.s3.environment import find_ignored_variables
from garbagetruck.cluster.handlers.s3.options import parse_location, read_s3_options
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from tests.architecture.checkout import project_table

BUCKETS = {"uploads": ["tmp/", "in/coming/"], "scratch": ["*"]}
KEYS = {"access_key_id": "AKIA", "secret_access_key": "hush"}
GOOGLE = {"credentials": None, "ambient_credentials": "google", "fence": "gcs"}
OPTIONS: dict[str, object] = {"buckets": {"uploads": ["tmp/"]}, "fence": "version", "credentials": KEYS}


def target(**parameters: str) -> str:
    return parse_location(parameters, BUCKETS).target("blobs")


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ({"bucket": "uploads", "key": "tmp/42.jpg"}, "s3:/blobs/uploads/tmp/42.jpg"),
        ({"bucket": "uploads", "key": "in/coming/a b"}, "s3:/blobs/uploads/in/coming/a%20b"),
        ({"bucket": "scratch", "key": "%2Fupload"}, "s3:/blobs/scratch/%252Fupload"),
        ({"bucket": "scratch", "key": "...."}, "s3:/blobs/scratch/...."),
        ({"bucket": "scratch", "key": "ünï?#=&"}, "s3:/blobs/scratch/%C3%BCn%C3%AF%3F%23%3D%26"),
        ({"bucket": "uploads", "prefix": "tmp/job-4/"}, "s3:/blobs/uploads/tmp/job-4"),
        ({"bucket": "scratch", "key": "a/b", "upload_id": "x/y."}, "s3:/blobs/scratch/a/b/%2Fupload/x%2Fy%2E"),
    ],
)
def test_i1_keys_and_prefixes_have_canonical_targets(parameters: dict[str, str], expected: str) -> None:
    assert target(**parameters) == expected


def test_sole_bucket_may_be_omitted() -> None:
    assert parse_location({"key": "tmp/42"}, {"uploads": ["tmp/"]}).bucket == "uploads"
    with pytest.raises(InvalidParametersError, match="bucket: is missing; name one of uploads, scratch"):
        target(key="tmp/42")


@pytest.mark.parametrize(
    ("parameters", "problem"),
    [
        ({"bucket": "other", "key": "tmp/42"}, "bucket: is not a bucket of this handler"),
        ({"bucket": "uploads"}, "must name exactly one object or prefix"),
        ({"bucket": "uploads", "key": "tmp/42", "prefix": "tmp/42/"}, "must name exactly one object or prefix"),
        ({"bucket": "uploads", "key": "tmp/42", "version": "1"}, "version: is not a parameter"),
        ({"bucket": "uploads", "key": "final/42"}, "key: lies outside"),
        ({"bucket": "uploads", "key": "tmpfinal/42"}, "key: lies outside"),
        ({"bucket": "uploads", "key": "tmp"}, "key: lies outside"),
        ({"bucket": "uploads", "prefix": "tmp/"}, "prefix: lies outside"),
        ({"bucket": "uploads", "prefix": "in/"}, "prefix: lies outside"),
        ({"bucket": "scratch", "prefix": ""}, "prefix: does not end with a slash"),
        ({"bucket": "scratch", "prefix": "/"}, "prefix: is empty"),
        ({"bucket": "scratch", "prefix": "job-4"}, "prefix: does not end with a slash"),
        ({"bucket": "scratch", "prefix": "a//"}, "prefix: contains an empty segment"),
        ({"bucket": "scratch", "key": ""}, "key: is empty"),
        ({"bucket": "scratch", "key": "/a"}, "key: contains an empty segment"),
        ({"bucket": "scratch", "key": "a/"}, "key: contains an empty segment"),
        ({"bucket": "uploads", "key": "tmp/../final/42"}, "key: contains an empty segment, `.` or `..`"),
        ({"bucket": "scratch", "key": "."}, "key: contains an empty segment"),
        ({"bucket": "scratch", "key": "a\\b"}, "which some stores take for a slash"),
        ({"bucket": "scratch", "key": "a\nb"}, "key: contains a control character"),
        ({"bucket": "scratch", "key": "a\udc80"}, "key: contains a control character"),
        ({"bucket": "scratch", "key": ".garbagetruck-probe"}, "begins with .garbagetruck-"),
        ({"bucket": "scratch", "key": "ü" * KEY_BYTES_MAX}, "key: is too long"),
        ({"bucket": "scratch", "prefix": "a/", "upload_id": "x"}, "upload_id: can only be used with `key`"),
        ({"bucket": "scratch", "key": "a", "upload_id": ""}, "upload_id: cannot be"),
        ({"bucket": "scratch", "key": "a", "upload_id": "x" * 600}, "upload_id: cannot be"),
    ],
)
def test_key_outside_allowed_prefixes_is_refused(parameters: dict[str, str], problem: str) -> None:
    with pytest.raises(InvalidParametersError, match=problem) as caught:
        target(**parameters)
    assert caught.value.remedy


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"fence": "hope"}, "fence: Invalid enum value"),
        ({"fence": None}, 'fence: is missing; write "etag" for AWS'),
        ({"credentials": "none"}, "credentials: "),
        ({"credentials": None}, "credentials: are missing"),
        ({"ambient_credentials": True}, "or given together with"),
        ({"ambient_credentials": "google", "fence": "gcs"}, "or given together with"),
        ({**GOOGLE, "ambient_credentials": '{"private_key": "hush"}'}, "ambient_credentials: names no kind"),
        ({**GOOGLE, "fence": "version"}, "fence: does not work at Google"),
        ({**GOOGLE, "fence": "etag"}, "fence: does not work at Google"),
        ({**GOOGLE, "endpoint_url": "https://S3.eu-central-1.amazonaws.com."}, "token to AWS"),
        ({**GOOGLE, "endpoint_url": "http://gateway.internal", "insecure_plaintext": True}, "token to another machine"),
        ({"credentials": {**KEYS, "secret_access_key": ""}}, r"credentials\.secret_access_key: cannot be"),
        ({"credentials": {**KEYS, "session_token": "a\nb"}}, r"credentials\.session_token: cannot be"),
        ({"buckets": {}}, "buckets: has 0 entries"),
        ({"buckets": {"Up/loads": ["tmp/"]}}, "is not the name of a bucket"),
        ({"buckets": {"uploads": []}}, "has 0 prefixes"),
        ({"buckets": {"uploads": [""]}}, "'' is not a plain prefix"),
        ({"buckets": {"uploads": ["/"]}}, "'/' is not a plain prefix"),
        ({"buckets": {"uploads": ["tmp"]}}, "'tmp' is not a plain prefix"),
        ({"buckets": {"uploads": ["tmp/../"]}}, "is not a plain prefix"),
        ({"endpoint_url": "s3.internal"}, "is not an http or https address"),
        ({"endpoint_url": "http://s3.internal:9000"}, "connects to another machine without TLS"),
        ({"endpoint_url": "https://a:hush@s3.internal"}, "more than a host and a port"),
        ({"endpoint_url": "https://s3.internal/path"}, "more than a host and a port"),
        ({"endpoint_url": "https://s3.internal:99999"}, "is not an address"),
        ({"store": "a/b"}, "store: is not a plain name"),
        ({"region": "eu central"}, "region: is not the name"),
        ({"objects_max": 0}, "objects_max: is out of bounds"),
        ({"answer_timeout": "1h"}, "answer_timeout: is out of bounds"),
        ({"connect_timeout": "5"}, "connect_timeout: .* is not a duration"),
        ({"bucket": "x"}, "unknown field `bucket`"),
    ],
)
def test_bad_option_is_refused_with_remedy(changes: dict[str, object], expected: str) -> None:
    with pytest.raises(HandlerSettingsError, match=expected) as caught:
        read_s3_options("blobs", {**OPTIONS, **changes})
    assert caught.value.remedy
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"credentials": None, "ambient_credentials": True},
        {"endpoint_url": "https://s3.internal:9000/"},
        {"endpoint_url": "http://127.0.0.1:9000"},
        {"endpoint_url": "http://s3.internal", "insecure_plaintext": True},
        {"buckets": {"a.b-c": ["*", "x/y/"]}},
    ],
)
def test_valid_options_hide_secrets_in_repr(changes: dict[str, object]) -> None:
    assert "hush" not in repr(read_s3_options("blobs", {**OPTIONS, **changes}))


def test_missing_extra_error_has_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("garbagetruck.cluster.handlers.find_spec", lambda _name: None)
    with pytest.raises(HandlerSettingsError, match=r"pip install '\.\[s3\]"):
        create_handler(OPTIONS, "blobs")


def test_bucket_name_may_have_underscores():
    options = {
        "buckets": {"my_media": ["*"]},
        "fence": "none",
        "credentials": {"access_key_id": "a", "secret_access_key": "b"},
    }
    assert (
        parse_location({"key": "a"}, read_s3_options("blobs", options).buckets).target("blobs")
        == "s3:/blobs/my_media/a"
    )


@pytest.mark.parametrize("fence", ["gcs", "none"])
def test_googles_credentials_go_to_google_by_default(fence):
    read = read_s3_options("blobs", {"buckets": {"media": ["*"]}, **GOOGLE, "fence": fence})
    assert read.endpoint_url == "https://storage.googleapis.com"


@pytest.mark.parametrize("missing", ["botocore", "google.auth", "requests"])
def test_googles_credentials_name_their_own_extra(monkeypatch, missing):
    monkeypatch.setattr("garbagetruck.cluster.handlers.find_spec", lambda name: None if name == missing else name)
    with pytest.raises(HandlerSettingsError, match=r"pip install '\.\[google\]"):
        create_handler({**OPTIONS, **GOOGLE}, "blobs")


@pytest.mark.parametrize(("endpoint_url", "count"), [("", 1), ("https://s3.internal", 0)])
def test_endpoint_of_awss_tools_gets_a_warning_unless_one_is_configured(monkeypatch, endpoint_url, count):
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    read = read_s3_options("blobs", {**OPTIONS, "endpoint_url": endpoint_url})
    assert len(list(find_ignored_variables(read))) == count


def test_extra_google_is_enough_alone():
    extras = project_table()["project"]["optional-dependencies"]
    assert set(extras["s3"]) < set(extras["google"])
