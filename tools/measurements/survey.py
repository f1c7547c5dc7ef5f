"""The table of the scenario `survey`. Its data takes long to make, so one command runs all rounds."""

from garbagetruck.base.plurals import counted
from garbagetruck.cli.bench.survey.scenario import FILES, GROWTH
from garbagetruck.cli.bench.survey.uploads import list_orphans
from tools.measurements.commands import bench
from tools.measurements.figures import MS_PER_S, Figure, Plan, Table, time


def survey(plan: Plan) -> Table:
    files, rounds = plan.size((FILES, 3), (200, 1))
    needs = ("postgres", "django_unused_media")
    taken = plan.take(bench("survey", 300, rounds=rounds, operations=files, needs=needs))
    names, more = len(list_orphans(files)), GROWTH * files

    def line(what: str, program: str, size: int, *, target: str = "self", against: str = "") -> list[str | Figure]:
        one = taken.where(program=program, target=target, operations=size)
        cpu = (Figure(one.number(f"{each}_cpu_s").times(MS_PER_S).values, time) for each in ("client", "server"))
        compared = f"{one.ratio('ratio')} times {against}" if against else ""
        return [what, one.time("took_ms"), compared, *cpu, f"{one.number('peak_mib')} MiB"]

    return Table(
        f"`garbagetruck bench --scenario survey` runs the programs in turns, in {counted(rounds, 'round')}. The server"
        f" is PostgreSQL {taken.text('postgres_version')}, and the searched database has"
        f" {taken.number('database_mib')} MiB.",
        ("what", "time", "that is", "its processor time", "the server's", "its peak memory"),
        [
            line(f"**{files:,} files:** django-unused-media's dry run", "survey", files, target="django-unused-media"),
            line("a survey with known columns", "survey", files, against="the dry run"),
            line("the whole `scan --database`", "scan", files, against="the dry run"),
            line(f"**{more:,} files:** a survey", "survey", more, against="the smaller one"),
            line("the whole `scan --database`", "scan", more, against="the smaller one"),
            line("**a site's database:** `pg_dump`", "search", names, target="pg_dump"),
            line(f"the search for {names:,} names", "search", names, against="the dump"),
        ],
    )
