"""The views of django-drf-filepond, each under a lease. An abandoned upload is deleted with its folder and its rows.

README.md explains this file, and how to run it.
"""

import logging
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import shortuuid
from django.conf import settings
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.encoding import force_str
from django_drf_filepond import views
from django_drf_filepond.api import store_upload
from django_drf_filepond.models import TemporaryUpload
from django_drf_filepond.uploaders import FilepondFileUploader, FilepondStandardFileUploader
from rest_framework.exceptions import APIException, NotFound, ParseError
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

import garbagetruck

PENDING = Path(settings.DJANGO_DRF_FILEPOND_UPLOAD_TMP)
STORED = Path(settings.DJANGO_DRF_FILEPOND_FILE_STORE_PATH)
PAUSE_SECONDS_MAX = int(os.environ.get("PAUSE_SECONDS_MAX", str(24 * 60 * 60)))
"""An upload that is not submitted is deleted when it has had no request for this long."""
SILENCE_SECONDS_MAX = min(60, 3 * PAUSE_SECONDS_MAX)
"""A request is aborted when its browser has been silent for this long. Until then, its lease protects the upload."""
UPLOAD_ID = re.compile(r"[0-9a-zA-Z]{22}")

logger = logging.getLogger(__name__)


class TryAgainLater(APIException):
    status_code = 503
    default_detail = "Try again later."


def limit_silence(view: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    """A middleware. A thread of gunicorn would wait for a silent browser for ever, and its lease with it."""

    def respond(request: HttpRequest) -> HttpResponse:
        if connection := request.META.get("gunicorn.socket"):
            connection.settimeout(SILENCE_SECONDS_MAX)
        return view(request)

    return respond


@contextmanager
def http_errors() -> Iterator[None]:
    """Tell the browser to start again if its upload is gone, and to retry after any other error of the cluster."""
    try:
        yield
    except garbagetruck.Gone as error:
        raise NotFound from error
    except garbagetruck.GarbageTruckError as error:
        logger.warning("%s", error)
        raise TryAgainLater from error


@contextmanager
def new_upload(upload_id: str) -> Iterator[None]:
    """Register an upload's rows and its folder with the cluster, and lease them while they are created."""
    folder = str(PENDING / upload_id)
    cleanups = [garbagetruck.Cleanup("filepond", id=upload_id), garbagetruck.Cleanup("file", path=folder)]
    with (
        http_errors(),
        garbagetruck.connect_sync() as truck,
        truck.session() as session,
        session.lease(folder, cleanup=cleanups, grace=PAUSE_SECONDS_MAX),
    ):
        yield


@contextmanager
def existing_upload(upload_id: str) -> Iterator[None]:
    """Lease an upload for one request, however long that takes."""
    if not UPLOAD_ID.fullmatch(upload_id):
        raise NotFound
    with http_errors(), garbagetruck.use(PENDING / upload_id):
        yield


def sync_to_disk(file: Path) -> None:
    """Make a new file and its name survive a loss of power."""
    for each in (file, file.parent):
        descriptor = os.open(each, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


class ProcessView(views.ProcessView):
    """Begins an upload. It draws the ids in place of the library's view, so that the lease comes before the folder."""

    def post(self, request: Request) -> Response:
        uploader = FilepondFileUploader.get_uploader(request)
        if isinstance(uploader, FilepondStandardFileUploader) and not request.FILES:
            raise ParseError("The request has no file.")  # its cleanup would find nothing, and raise a warning
        upload_id = shortuuid.uuid()
        with new_upload(upload_id):
            return uploader.handle_upload(request, upload_id, file_id=shortuuid.uuid())


class PatchView(views.PatchView):
    """Receives a chunk, or tells a browser where to resume."""

    def patch(self, request: Request, chunk_id: str) -> Response:
        with existing_upload(chunk_id):
            return super().patch(request, chunk_id)

    def head(self, request: Request, chunk_id: str) -> Response:
        with existing_upload(chunk_id):
            return super().head(request, chunk_id)


class RestoreView(views.RestoreView):
    """Shows an upload again after its page was reloaded."""

    def get(self, request: Request) -> Response:
        with existing_upload(request.GET.get("id", "")):
            return super().get(request)


class RevertView(views.RevertView):
    """Cancels an upload. The library deletes it, and the lease tells the cluster that this was intended."""

    def delete(self, request: Request) -> Response:
        with existing_upload(force_str(request.data).strip()):
            return super().delete(request)


class SubmitView(APIView):
    """Stands for your own view, which receives the form and makes its upload permanent."""

    def post(self, request: Request) -> Response:
        upload_id = request.POST.get("filepond", "")
        with existing_upload(upload_id), transaction.atomic():
            # The row's lock makes a second submission or a revert wait until the file is copied.
            if not TemporaryUpload.objects.select_for_update().filter(upload_id=upload_id).first():
                raise NotFound
            stored = store_upload(upload_id, destination_file_path=upload_id)
            sync_to_disk(STORED / upload_id)
        return Response({"stored": stored.file.name})


urlpatterns = [
    path("fp/process/", ProcessView.as_view()),
    path("fp/patch/<chunk_id>", PatchView.as_view()),
    path("fp/restore/", RestoreView.as_view()),
    path("fp/revert/", RevertView.as_view()),
    path("fp/load/", views.LoadView.as_view()),  # reads only stored files
    path("submit/", SubmitView.as_view()),
]
