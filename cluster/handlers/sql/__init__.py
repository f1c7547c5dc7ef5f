"""The `sql` handler, which deletes rows in PostgreSQL by running statements that the operator has configured."""

from collections.abc import Callable, Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.sql.handler import SqlHandler
from garbagetruck.cluster.handlers.sql.options import Catalogue, read_sql_options


def make_sql_handler_factory(run_blocking: RunBlocking) -> Callable[[Mapping[str, object], str], Handler]:
    """Return the factory for `sql` handlers. The factory raises `HandlerSettingsError` if the options are invalid."""

    def create_handler(options: Mapping[str, object], name: str) -> Handler:
        require_extra(name, "asyncpg", "postgres")
        sql_options = read_sql_options(name, options)
        return SqlHandler(name, sql_options, Catalogue(name, sql_options), run_blocking)

    return create_handler
