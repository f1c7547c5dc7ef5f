"""A Dagster job whose stages pass tickets. Given the id of a failed run, it re-executes that from its failure."""

import gzip
import sys
from contextlib import suppress

import dagster as dg

import garbagetruck

TICKET_TTL = "7d"  # the longest pause between two stages, and the time in which a failed run can be re-executed


@dg.op(out={"to_count": dg.Out(), "to_compress": dg.Out()})
def export() -> tuple[str, str]:
    with garbagetruck.temp_file(suffix=".csv") as table:
        table.path.write_text("".join(f"{number},{number**2}\n" for number in range(1000)))
        return table.hand_over(TICKET_TTL), table.hand_over(TICKET_TTL)


@dg.op
def count(table: str) -> int:
    with garbagetruck.use(table) as source:
        return len(source.path.read_text().splitlines())


@dg.op
def compress(table: str) -> str:
    with garbagetruck.use(table) as source, garbagetruck.temp_file(suffix=".csv.gz") as archive:
        archive.path.write_bytes(gzip.compress(source.path.read_bytes()))
        return archive.hand_over(TICKET_TTL)


@dg.op
def publish(archive: str, rows: int) -> str:
    """A stage of its own: if `compress` kept its archive, each of its attempts could leave a permanent file."""
    with garbagetruck.use(archive) as result:
        result.keep()
    dg.get_dagster_logger().info("kept %d rows in %s", rows, result)
    return str(result)


@dg.op(ins={"after": dg.In(dg.Nothing)})
def end_ticket(ticket: str) -> None:
    """Runs once Dagster has recorded the reader's success. Until then the reader may need its input again."""
    with suppress(garbagetruck.Gone), garbagetruck.use(ticket) as file:  # gone: an earlier attempt ended the ticket
        file.end_ticket()


@dg.job(op_retry_policy=dg.RetryPolicy(max_retries=2))
def squares() -> None:
    to_count, to_compress = export()
    rows, archive = count(to_count), compress(to_compress)
    end_ticket(to_count, after=rows)
    end_ticket(to_compress, after=archive)
    end_ticket(archive, after=publish(archive, rows))


if __name__ == "__main__":
    with dg.DagsterInstance.get() as instance:
        again = dg.ReexecutionOptions.from_failure(sys.argv[1], instance) if sys.argv[1:] else None
        run = dg.execute_job(dg.reconstructable(squares), instance, reexecution_options=again)
    sys.exit(0 if run.success else f"To re-execute it from its failure: python pipeline.py {run.run_id}")
