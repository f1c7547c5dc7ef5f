"""Finds the `Lister` of an object store (see `survey/places/lister.py`).

The package of each store's handler has a module `listing`, which is a `ListingModule`. Unlike the handler, it runs in
the user's own process, takes its credentials as the store's own tools do, and retries requests. All of it blocks.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Protocol, cast

from garbagetruck.base import pods
from garbagetruck.base.object_stores import ObjectStore
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.lister import Lister

CONNECT_TIMEOUT_S = 10


class ListingModule(Protocol):
    """What `cluster/handlers/KIND/listing.py` offers. It can be imported without the store's library."""

    BUCKET_NAME: re.Pattern[str]

    def open_lister(self, bucket: str, endpoint_url: str) -> Lister:
        """Return a client, without a request to the store. `endpoint_url` may be "". Raise `SurveyError`."""


def import_listing_module(store: ObjectStore) -> ListingModule:
    return cast("ListingModule", import_module(f"garbagetruck.cluster.handlers.{store.kind}.listing"))


@contextmanager
def explain_failed_imports(library: str, extra: str) -> Iterator[None]:
    """Raise `SurveyError` if the module `library` is not installed, or if an import in the block fails."""
    in_pod = pods.advise_on_missing_package(f"the extra `{extra}`")
    if not _is_installed(library):
        remedy = pods.choose_remedy(f"run pip install '.[{extra}]' in a checkout", in_pod=in_pod)
        raise SurveyError(Failure.MISSING_LIBRARY, f"needs {library}, which is not installed", remedy)
    try:
        yield
    except Exception as error:
        remedy = pods.choose_remedy(f"run pip install --force-reinstall '.[{extra}]' in a checkout", in_pod=in_pod)
        raise SurveyError(Failure.BROKEN_LIBRARY, f"{library} cannot be imported: {error}", remedy) from error


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ModuleNotFoundError:  # its parent package is missing
        return False
