"""Opens the place that --bucket names. The functions here block, and exit the command if the store fails."""

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager

from garbagetruck.base.object_stores import OBJECT_STORES, find_store_of_url, parse_object_url
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cluster.handlers.listing import import_listing_module
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.bucket import BucketPlace, explain_failed_listing

EXITS = frozendict(
    {
        Failure.MISSING_LIBRARY: Exit.USAGE,
        Failure.BROKEN_LIBRARY: Exit.REFUSED,
        Failure.SETTINGS: Exit.USAGE,
        Failure.PERMISSION: Exit.PERMISSION,
        Failure.NOT_FOUND: Exit.NOT_FOUND,
        Failure.UNREACHABLE: Exit.UNREACHABLE,
        Failure.REFUSED: Exit.REFUSED,
        Failure.INVALID_ANSWER: Exit.REFUSED,
    }
)

_SURROGATE = re.compile(r"[\ud800-\udfff]")


@contextmanager
def open_bucket(address: str, *, endpoint_url: str = "") -> Iterator[BucketPlace]:
    """Connect to `SCHEME://BUCKET/PREFIX`."""
    url = parse_object_url(address)
    if url is None or _SURROGATE.search(url.key):
        raise _build_address_error(address)
    module = import_listing_module(url.store)
    if not module.BUCKET_NAME.fullmatch(url.bucket):
        raise _build_address_error(address)
    with exit_if_bucket_fails():
        try:
            lister = module.open_lister(url.bucket, endpoint_url)
        except SurveyError as error:
            if error.failure in (Failure.MISSING_LIBRARY, Failure.BROKEN_LIBRARY):
                raise
            raise explain_failed_listing(address, error) from error
    with closing(lister):
        yield BucketPlace(lister, url.bucket, url.key, warn=lambda warning: print_note(f"Warning: {warning}"))


@contextmanager
def exit_if_bucket_fails() -> Iterator[None]:
    try:
        yield
    except SurveyError as error:
        fail(f"--bucket: {error}", EXITS[error.failure])


def _build_address_error(address: str) -> UsageError:
    store = find_store_of_url(address)
    examples = " or ".join(f"{each.url_start}media/uploads/" for each in ([store] if store else OBJECT_STORES))
    shown = address.partition("?")[0]  # the query of a URL may be a signature
    return UsageError(f"{shown!a} is not a bucket address; write it as in {examples}", flag="--bucket")
