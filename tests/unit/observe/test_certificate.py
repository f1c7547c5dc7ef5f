"""The console's certificate is the API's, and is replaced as carefully."""

import datetime as dt

from garbagetruck.cluster.access import issuing
from garbagetruck.cluster.observe.listener import Certificate


def test_console_ignores_invalid_new_certificate(tmp_path):
    issuing.ensure_loopback_certificates(tmp_path, ["me"])
    files = tmp_path / "api-localhost.pem", tmp_path / "api-localhost.key"
    certificate = Certificate(*files)
    before = certificate.get_ssl_context()
    issuing.renew(tmp_path, "api-localhost", now=dt.datetime.now(dt.UTC) - dt.timedelta(days=2), days=1)
    assert certificate.get_ssl_context() is before
    for each in files:
        (tmp_path / f"client-me{each.suffix}").replace(each)
    assert certificate.get_ssl_context() is before
