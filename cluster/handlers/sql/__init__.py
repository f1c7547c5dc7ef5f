"""The `sql` handler, which deletes rows with the operator's statements, and declares places for surveys."""

from collections.abc import Callable, Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.sql.handler import SqlHandler
from garbagetruck.cluster.handlers.sql.options import Catalogue, read_sql_options
from garbagetruck.survey.databases.opening import find_kind

_DRIVERS = frozendict(postgresql=("asyncpg", "postgres"), mysql=("pymysql", "mysql"))
"""The module and the extra that each kind of database needs."""


def make_sql_handler_factory(run_blocking: RunBlocking) -> Callable[[Mapping[str, object], str], Handler]:
    """Return the factory for `sql` handlers. The factory raises `HandlerSettingsError` if the options are invalid."""

    def create_handler(options: Mapping[str, object], name: str) -> Handler:
        sql_options = read_sql_options(name, options)
        if driver := _DRIVERS.get(find_kind(sql_options.dsn) or ""):
            require_extra(name, *driver)
        return SqlHandler(name, sql_options, Catalogue(name, sql_options), run_blocking)

    return create_handler
