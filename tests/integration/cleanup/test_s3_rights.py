"""The manual's policy is enough on a real MinIO, and `config check` names each right that an account lacks."""

import asyncio
import json
import re

import pytest
import tomlkit
from aiohttp import web
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers.interface import ObservationError, Verdict
from garbagetruck.cluster.handlers.s3 import rights_check
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.s3_erasing import erase
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import BELOW, HERE, account_with, account_without, attempt, bucket_of
from tests.integration.cleanup.vendor_stores import Batching, Google, error
from tests.integration.ports import reserved_port

PAGE = ROOT / "docs/operations/deploy/clouds.md"
(POLICY,) = (each for each in blocks(PAGE, "json") if "arn:aws:s3" in each and "Statement" in each)
RIGHTS = [right for each in json.loads(POLICY)["Statement"] for right in each["Action"]]
NOT_ASKED_BY_MINIO = {"s3:ListBucketVersions", "s3:DeleteObjectVersion"}
FATAL = {
    "version": {"s3:GetBucketVersioning", "s3:ListBucketMultipartUploads"},
    "none": {"s3:ListBucket", "s3:ListBucketMultipartUploads"},
    "etag": set(RIGHTS),
}
"""By fence, the rights without which the check fails. It must not fail for any other."""
JOB = ["tmp/job/1", "tmp/job/2", "tmp/job/deep/3"]


@pytest.fixture(scope="module")
def minio_server(tmp_path_factory):
    """A server of this module's own, because MinIO lists the unfinished uploads of all its buckets in each."""
    with MinioServer(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
async def minio(minio_server, request):
    async with bucket_of(minio_server, versioned=getattr(request, "param", True)) as bucket:
        yield bucket
        for key, upload_id in await bucket.uploads():
            await bucket.client.abort_multipart_upload(Bucket=bucket.name, Key=key, UploadId=upload_id)


def options_under_policy(bucket, without=""):
    policy = json.loads(POLICY.replace(":::uploads", f":::{bucket.name}"))
    for each in policy["Statement"]:
        each["Action"] = [right for right in each["Action"] if right != without]
    return {"credentials": account_with(bucket, policy), "buckets": {bucket.name: ["tmp/"]}, "uploads": True}


async def check_config(folder, bucket, fence, options):
    """Run `config check`, and return its exit code and what it says of the handler."""
    example = CliRunner().invoke(app, ["config", "example"]).stdout
    ports = {port: str(reserved_port()) for port in set(re.findall(r"(?<=:)7\d+", example))}
    config = tomlkit.parse(re.sub(r"(?<=:)7\d+", lambda port: ports[port[0]], example))
    for name, value in options["credentials"].items():
        (folder / name).write_text(value)
    files = {name: {"file": str(folder / name)} for name in options["credentials"]}
    handler = options | {"kind": "s3", "endpoint_url": bucket.url, "fence": fence, "credentials": files}
    config["handlers"] = {"blobs": handler}
    (folder / "n1.toml").write_text(tomlkit.dumps(config))
    result = await asyncio.to_thread(CliRunner().invoke, app, ["config", "check", "--config", str(folder / "n1.toml")])
    return result.exit_code, [line for line in result.stderr.splitlines() if "handlers.blobs" in line]


async def fill(bucket):
    for key in [HERE["key"], *JOB] * 2:
        await bucket.write(key)
    for key in (HERE["key"], "tmp/job/4"):
        await bucket.begin_upload(key)
    return {"key": "tmp/film", "upload_id": await bucket.begin_upload("tmp/film")}


async def examine(bucket, fence, **options):
    return await asyncio.to_thread(bucket.made_handler(fence, **options).examine)


# -- the page's policy ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("fence", "minio"), [("version", True), ("none", True), ("none", False)], indirect=["minio"])
async def test_policy_is_enough_to_clean_and_erase(minio, fence):
    async with minio.handler(fence, **options_under_policy(minio)) as handler:
        await handler.probe()
        await handler.identify_stores()
        targets = (await fill(minio), HERE, BELOW)
        assert [(await attempt(handler, each)).verdict for each in targets] == [Verdict.DONE] * 3
        assert [(await attempt(handler, each)).verdict for each in targets] == [Verdict.ALREADY_GONE] * 3
        assert (await minio.keys(), await minio.uploads()) == (set(), set())
        targets = (await fill(minio), HERE, BELOW)
        assert [await erase(handler, each) for each in targets] == [[Verdict.DONE]] * 3
        assert [await erase(handler, each) for each in targets] == [[Verdict.ALREADY_GONE]] * 3
    assert (await minio.versions(), await minio.uploads()) == ([], set())


async def test_policy_allows_nothing_outside_its_prefix(minio):
    await minio.write("final/42")
    options = options_under_policy(minio) | {"buckets": {minio.name: ["final/"]}}
    found = await examine(minio, "none", **options)
    said = " ".join([*found.problems, *found.warnings])
    assert all(
        right in said for right in ("s3:ListBucket", "s3:DeleteObject", "s3:GetObject", "s3:AbortMultipartUpload")
    )


@pytest.mark.parametrize("fence", ["version", "none"])
async def test_check_has_no_warning_for_the_policy(minio, fence, tmp_path):
    code, said = await check_config(tmp_path, minio, fence, options_under_policy(minio))
    assert (code, [line.partition(":")[0] for line in said]) == (0, ["Note"])


@pytest.mark.long
@pytest.mark.parametrize(("fence", "reason"), [("etag", "ignores If-Match"), ("gcs", "cannot tell which rights")])
async def test_check_refuses_the_fences_that_minio_cannot_do(minio, fence, reason, tmp_path):
    code, said = await check_config(tmp_path, minio, fence, options_under_policy(minio))
    assert code == 1
    assert reason in " ".join(said)
    assert "lacks" not in " ".join(said)


@pytest.mark.long
@pytest.mark.parametrize("right", RIGHTS)
@pytest.mark.parametrize(
    ("fence", "minio"), [("version", True), ("none", True), ("none", False), ("etag", True)], indirect=["minio"]
)
async def test_check_names_the_removed_right_or_cannot_tell(minio, fence, right, tmp_path):
    await fill(minio)
    before = (await minio.versions(), await minio.uploads())
    code, said = await check_config(tmp_path, minio, fence, options_under_policy(minio, without=right))
    missing = set(re.findall(r"(?:lacks|check that the account has) (s3:\w+)", " ".join(said)))
    unknown = set(re.findall(r"s3:\w+", " ".join(line for line in said if "cannot tell" in line)))
    assert missing == {right} - NOT_ASKED_BY_MINIO
    assert unknown == NOT_ASKED_BY_MINIO
    assert code == (1 if right in FATAL[fence] else 0)
    assert (await minio.versions(), await minio.uploads()) == before


async def test_check_warns_of_a_handler_that_cannot_delete_as_the_page_shows(minio, tmp_path):
    code, said = await check_config(tmp_path, minio, "version", options_under_policy(minio, "s3:DeleteObject"))
    (shown,) = (each.strip() for each in blocks(PAGE, "text") if "s3:DeleteObject" in each)
    assert code == 0
    assert shown.replace("uploads", minio.name) in said
    assert await minio.versions() == []


@pytest.mark.parametrize("right", sorted(NOT_ASKED_BY_MINIO))
async def test_minio_does_without_the_rights_that_it_cannot_tell_of(minio, right):
    await fill(minio)
    async with minio.handler("version", **options_under_policy(minio, right)) as handler:
        assert await erase(handler) == [Verdict.DONE]


async def test_check_names_a_right_that_a_policy_denies_explicitly(minio):
    found = await examine(minio, "none", credentials=account_without(minio, "s3:DeleteObjectVersion"))
    assert found.warnings == [
        f"{minio.name}/*: the account lacks s3:DeleteObjectVersion, so `erase` will fail; allow it"
    ]


@pytest.mark.parametrize("right", ["s3:DeleteObject", "s3:AbortMultipartUpload"])
async def test_denied_cleanup_names_the_right(minio, right):
    await fill(minio)
    async with minio.handler("version", **options_under_policy(minio, right)) as handler:
        result = await attempt(handler, BELOW)
    assert result.verdict is Verdict.FAILED
    assert re.search(rf"check that the account has .*\b{right}\b", result.error)


async def test_denied_observation_names_the_right(minio):
    async with minio.handler("none", **options_under_policy(minio, "s3:ListBucket")) as handler:
        with pytest.raises(ObservationError, match=r"check that the account has s3:ListBucket$"):
            await handler.observe(HERE)


# -- other stores -----------------------------------------------------------------------------------------------


class AmazonWithRights(Batching):
    """It calls itself AWS, and asks for the rights to delete as AWS does."""

    def __init__(self, *missing):
        super().__init__("tmp/42")
        self.missing = set(missing)

    async def answer(self, request):
        answer = self.decide(request)
        if answer is None:
            answer = await super().answer(request)
        answer.headers["Server"] = "AmazonS3"
        return answer

    def decide(self, request):
        if "uploadId" in request.query:
            return error(404, "NoSuchUpload")
        needed = []
        if request.method == "HEAD" or "If-Match" in request.headers:
            needed.append("s3:GetObject")
        if request.method == "DELETE":
            needed.append("s3:DeleteObjectVersion" if "versionId" in request.query else "s3:DeleteObject")
        for right in self.missing.intersection(needed):
            text = f"<Error><Code>AccessDenied</Code><Message>is not authorized to perform: {right}</Message></Error>"
            return web.Response(status=403, text=text)
        return web.Response(status=204) if request.query.get("versionId") == "null" else None


@pytest.mark.parametrize(
    ("fence", "right"),
    [
        ("version", "s3:DeleteObjectVersion"),
        ("none", "s3:DeleteObject"),
        ("none", "s3:DeleteObjectVersion"),
        ("none", "s3:GetObject"),
        ("etag", "s3:DeleteObjectVersion"),
    ],
)
async def test_check_names_the_missing_right_at_aws_and_leaves_no_marker(fence, right):
    store = AmazonWithRights(right)
    async with store.served() as bucket:
        found = await examine(bucket, fence)
    assert re.findall(r"lacks (s3:\w+)", " ".join([*found.warnings, *found.notes])) == [right]
    assert (found.problems, set(store.objects), store.markers) == ([], {"tmp/42"}, set())


async def test_missing_upload_proves_no_right_at_aws():
    async with AmazonWithRights().served() as bucket:
        found = await examine(bucket, "version")
    (note,) = found.notes
    assert "cannot tell whether the account has s3:AbortMultipartUpload and s3:ListMultipartUploadParts" in note
    assert (found.problems, found.warnings) == ([], [])


async def test_check_names_googles_right_and_its_reason():
    google = Google("tmp/42")
    text = "<Error><Code>AccessDenied</Code><Details>Provided scope(s) are not authorized</Details></Error>"

    def deny_deletions(request):
        if "uploadId" in request.query:
            return error(404, "NoSuchUpload")
        return web.Response(status=403, text=text) if request.method == "DELETE" else None

    google.intercept = deny_deletions
    async with google.served() as bucket, bucket.handler("gcs") as handler:
        (warning,) = (await examine(bucket, "gcs")).warnings
        result = await attempt(handler)
    assert "lacks storage.objects.delete" in warning
    assert "scope(s) are not authorized; check that the account has storage.objects.delete" in result.error


@pytest.mark.long
@pytest.mark.parametrize("fence", ["version", "none"])
async def test_check_leaves_seaweedfs_as_it_is(versioned, fence):
    found = await examine(versioned, fence)
    assert (found.problems, found.warnings, await versioned.versions()) == ([], [], [])


async def test_slow_tests_of_rights_do_not_fail_the_check(monkeypatch):
    monkeypatch.setattr(rights_check, "TRIALS_S_MAX", 0)
    async with AmazonWithRights().served() as bucket:
        found = await examine(bucket, "version")
    assert found.problems == []
    assert "cannot tell" in found.warnings[0]


async def test_malformed_answer_to_a_test_does_not_fail_the_check():
    store = AmazonWithRights()
    broken = "<ListBucketResult><Name>bucket</Name><Contents></Contents></ListBucketResult>"
    store.intercept = lambda request: web.Response(text=broken) if "list-type" in request.query else None
    async with store.served() as bucket:
        found = await examine(bucket, "version")
    assert found.problems == []
    assert "cannot tell" in found.warnings[0]
