"""Waits for a replica.

A replica cannot tell what its source has committed. So it counts as caught up if it is connected to its source, and has
applied all that it had received when it was first asked.
"""

import time

from garbagetruck.survey.databases.mysql.connection import RIGHT_MISSING, Connection, ServerError
from garbagetruck.survey.databases.mysql.rights import find_account
from garbagetruck.survey.errors import Failure, SurveyError

WAIT_MAX_S = 60.0
POLL_S = 0.05

_USE_SOURCE = "or give the address of its source"

type _Position = tuple[int, bytes, int]


def wait_for_replica(connection: Connection) -> None:
    """Return at once unless the server is a replica. Raise `SurveyError` if it is stopped, or stays behind."""
    deadline = time.monotonic() + WAIT_MAX_S
    received: dict[bytes, _Position] = {}
    while True:
        is_behind = False
        for status in _list_channels(connection):
            states = {status["Replica_IO_Running"], status["Replica_SQL_Running"]}
            if states != {b"Yes"}:
                problem = f"{connection.title} is a replica that does not follow its source"
                raise SurveyError(Failure.UNREACHABLE, problem, f"start its replication, {_USE_SOURCE}")
            channel = status.get("Channel_Name") or status.get("Connection_name") or b""
            received.setdefault(channel, _locate(status["Source_Log_File"], status["Read_Source_Log_Pos"]))
            is_behind |= _locate(status["Relay_Source_Log_File"], status["Exec_Source_Log_Pos"]) < received[channel]
        if not is_behind:
            return
        if time.monotonic() > deadline:
            problem = f"{connection.title} is a replica that has not caught up within {WAIT_MAX_S:.0f} s"
            raise SurveyError(Failure.UNREACHABLE, problem, f"try again later, {_USE_SOURCE}")
        time.sleep(POLL_S)


def _locate(log_file: bytes, offset: bytes) -> _Position:
    return len(log_file), log_file, int(offset)  # the number in a file's name can gain a digit


def _list_channels(connection: Connection) -> list[dict[str, bytes]]:
    """Return the status of the replication from each source, under MySQL's names."""
    is_mariadb = connection.is_mariadb
    try:
        names, rows = connection.fetch_with_names("SHOW ALL REPLICAS STATUS" if is_mariadb else "SHOW REPLICA STATUS")
    except ServerError as error:
        if error.code != RIGHT_MISSING:
            raise
        if not _may_be_replica(connection, is_mariadb=is_mariadb):
            return []
        right = "REPLICA MONITOR" if is_mariadb else "REPLICATION CLIENT"
        problem = f"{connection.title} may be a replica, and the user may not see how far behind it is"
        remedy = f"give the address of its source, or run this: GRANT {right} ON *.* TO {find_account(connection)}"
        raise SurveyError(Failure.PERMISSION, problem, remedy) from error
    names = [each.replace("Master", "Source").replace("Slave", "Replica") for each in names]
    return [dict(zip(names, row, strict=True)) for row in rows]


def _may_be_replica(connection: Connection, *, is_mariadb: bool) -> bool:
    """Judge by the signs that every user can see."""
    if connection.fetch("SELECT @@read_only")[0][0] not in (b"0", b"OFF"):
        return True
    if is_mariadb:
        return bool(connection.fetch("SELECT @@gtid_slave_pos")[0][0])
    # With GTIDs, MySQL lists the servers whose transactions it has applied.
    executed, own = connection.fetch("SELECT @@global.gtid_executed, @@server_uuid")[0]
    return any(not each.strip().startswith(own) for each in executed.split(b",") if each)
