"""Both clients take their variables from an env file with quotes, spaces or CRLF."""

import pytest

from tests.unit.api.callers import token


@pytest.mark.parametrize("form", ['"{}"', "{}\r", " '{}' \r"])
def test_block_works(app, node, folder, monkeypatch, form):
    variables = {
        "ENDPOINTS": node.api,
        "NAMESPACE": "default",
        "TOKEN": token("app"),
        "TOKEN_FILE": "",
        "TLS_AUTHORITY": "",
        "FAIL_FAST": "0",
        "DIR": folder,
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"GARBAGETRUCK_{name}", form.format(value))
    with app.temp_file() as file:
        assert file.path.parent == folder


def test_token_file_may_have_quotes(app, tmp_path, monkeypatch):
    (tmp_path / "token").write_text(f'"{token("app")}"\r\n')
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", f'"{tmp_path}/token"\r')
    with app.temp_file() as file:
        assert file.lease.holder.startswith("app-")
