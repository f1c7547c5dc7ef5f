"""The one rule that keeps names and passwords from travelling to another machine in clear, unless the user says so.

libpq's default `sslmode` falls back to plain text, so a server on another machine needs an `sslmode` that was chosen.
A server on loopback or behind a Unix socket needs none. This module does not import the driver.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
lazy import configparser

from garbagetruck.base.addresses import is_loopback
from garbagetruck.storage.postgres.address import Address, Host

NO_TLS_MODE = "connects to another machine and has no sslmode"
CHOOSE_TLS_MODE = "append sslmode=verify-full&sslrootcert=FILE; to connect without TLS, append sslmode=disable"


def require_tls_mode(address: Address, environment: Mapping[str, str]) -> None:
    """Raise ValueError, with a remedy and without a secret, if one of the address's hosts lacks an `sslmode`."""
    if lacks_tls_mode(address, address.hosts, environment):
        raise ValueError(f"the address {NO_TLS_MODE}; {CHOOSE_TLS_MODE}")


def lacks_tls_mode(address: Address, hosts: Sequence[Host], environment: Mapping[str, str]) -> bool:
    """Return True if one of these hosts of the address is on another machine, and nothing chooses an `sslmode`.

    As for the driver, what the address omits comes from its `service`, and then from PGHOST and PGSSLMODE.
    """
    service = _read_service(address, environment)
    if address.for_driver.get("sslmode") or service.get("sslmode") or environment.get("PGSSLMODE"):
        return False
    default_names = (service.get("host") or environment.get("PGHOST") or "localhost").split(",")
    names = [name for host in hosts for name in ([host.name] if host.name else default_names)]
    return not all(name.startswith("/") or is_loopback(name) for name in names)


def _read_service(address: Address, environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the parameters of the address's `service`, or none if they cannot be read."""
    if "service" in address.for_driver:
        with suppress(KeyError, RuntimeError, UnicodeError, configparser.Error):
            services = configparser.ConfigParser(interpolation=None)
            services.read(environment.get("PGSERVICEFILE") or Path.home() / ".pg_service.conf", encoding="utf-8")
            return services[address.for_driver["service"]]
    return {}
