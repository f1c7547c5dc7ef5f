"""Django, for WSGI as `application` and for ASGI as `asgi`."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import re_path

from tests.hosts.apps import jobs


def serve(request, order):
    if order.endswith("stream"):
        return StreamingHttpResponse(jobs.stream(jobs.Entry(order)))
    jobs.run(order)
    return HttpResponse()


async def serve_async(request, order):
    if order.endswith("stream_async"):
        return StreamingHttpResponse(jobs.stream_async(jobs.Entry(order)))
    await jobs.run_async(order)
    return HttpResponse()


urlpatterns = [re_path(r"^(.+_async)$", serve_async), re_path(r"^(.+)$", serve)]
settings.configure(SECRET_KEY="test", ALLOWED_HOSTS=["127.0.0.1"], ROOT_URLCONF=__name__)
application, asgi = get_wsgi_application(), get_asgi_application()
jobs.prepare()
