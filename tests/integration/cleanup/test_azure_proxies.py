"""What a proxy answers in Azure's place never counts as a deletion, or as a blob that is gone."""

import pytest

from garbagetruck.cluster.handlers.azure import create_handler
from garbagetruck.cluster.handlers.interface import ABSENT, ObservationError, Verdict
from tests.integration.cleanup.azure_server import connection_string
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.http_service import Service

ANSWERS = {
    "no route": (404, {}, b"no route"),
    "no container": (404, {"x-ms-error-code": "ContainerNotFound"}, b""),
    "a login page": (200, {"Content-Type": "text/html"}, b"<html><body>Sign in</body></html>"),
    "an empty page": (200, {}, b""),
    "a redirect": (302, {"Location": "/login"}, b""),
}


@pytest.mark.parametrize("parameters", [{"key": "tmp/a"}, {"prefix": "tmp/a/"}])
@pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)
async def test_i17_answer_of_a_proxy_proves_nothing(answer, parameters):
    async with Service().served() as proxy:
        proxy.status, proxy.headers, proxy.body = answer
        options = {"containers": {"media": ["tmp/"]}, "connection_string": connection_string(proxy.url)}
        handler = create_handler(options, "blobs")
        await handler.start()
        try:
            with pytest.raises(ObservationError):
                await handler.observe(parameters)
            result = await handler.clean(call_of(handler, parameters, identity=ABSENT))
        finally:
            await handler.stop()
    assert result.verdict is Verdict.FAILED
