"""A database's address may stand in the configuration only without a password, and no message shows one."""

import pytest

from garbagetruck.base.printing import without_passwords
from garbagetruck.storage.postgres.address import Address
from tests.support.configuration import MINIMAL, load, problems


@pytest.mark.parametrize(
    "dsn", ["sqlite:////srv/a@b=c.db", "mysql://u@localhost:3306/app", "postgresql://u@h:1/app?sslkey=/k&passfile=/p"]
)
def test_address_without_a_password_may_be_inline(tmp_path, dsn):
    loaded = load(tmp_path, f'{MINIMAL}[handlers.sql]\ndsn = "{dsn}"')
    assert loaded.settings.handlers["sql"].options_with_secrets() == {"dsn": dsn}
    assert dsn not in str(list(loaded.format_values()))


@pytest.mark.parametrize(
    ("kind", "dsn"),
    [
        ("sql", "postgresql://u:hush@localhost/app"),
        ("sql", "mysql://u:a/hush@localhost/app"),
        ("sql", "postgresql://u@localhost/app?Password=hush"),
        ("sql", "postgresql://u@localhost/app?sslpassword=hush"),
        ("sql", "mysql://localhost/app;pwd=hush"),
        ("sql", "u hush"),
        ("plug-in", "postgresql://u@localhost/app"),
    ],
)
def test_any_other_is_a_secret(tmp_path, kind, dsn):
    found = problems(tmp_path, f'{MINIMAL}[handlers.app]\nkind = "{kind}"\ndsn = "{dsn}"')
    assert "a secret must not be written" in found["handlers.app.dsn"]
    assert "hush" not in str(found)


@pytest.mark.parametrize("name", ["Password", "PASSWORD", "SslPassword", "pwd"])
def test_password_in_another_spelling_is_refused_and_not_shown(tmp_path, name):
    dsn = f"postgresql://u@localhost/app?{name}=hush"
    found = problems(tmp_path, f'{MINIMAL}[storage]\ndsn = "{dsn}"')
    assert "write password, in lower case" in found["storage.dsn"]
    assert "hush" not in f"{found} {Address(dsn).described} {without_passwords(dsn)}"
