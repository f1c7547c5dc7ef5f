"""The `sql` handler: runs statements that the operator registered, in a PostgreSQL database."""

from collections.abc import Callable, Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.sql.handler import SqlHandler
from garbagetruck.cluster.handlers.sql.options import Catalogue, read_sql_options


def sql_handlers(run_blocking: RunBlocking) -> Callable[[Mapping[str, object], str], Handler]:
    """The factory. It raises `HandlerSettingsError`."""

    def make(options: Mapping[str, object], name: str) -> Handler:
        require_extra(name, "asyncpg", "postgres")
        read = read_sql_options(name, options)
        return SqlHandler(name, read, Catalogue(name, read), run_blocking)

    return make
