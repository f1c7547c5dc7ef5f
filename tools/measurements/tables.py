"""What is measured, at which sizes, and how each cell of the page follows from the results.

Each function declares one table. It is called once before anything has run, to learn its commands, and again with
their results. So which commands it takes must not depend on a result. `plan.size` gives the size for the page, and
then that of the small run. The number after a command's name is its usual time in seconds, on a slow day.
"""

from collections.abc import Callable, Mapping
from functools import partial

from garbagetruck.base.plurals import counted
from garbagetruck.chaos.workload.sessions import SESSIONS
from garbagetruck.cli.bench import lifecycle, scenarios
from garbagetruck.cli.bench.cleanups import RENEWALS_PER_S
from garbagetruck.cli.bench.workers import ORPHANS_PER_HOST
from tools.measurements.blocks import blocks, scratch, spread
from tools.measurements.commands import bench, chaos, disaster, long_test, script
from tools.measurements.figures import Declaration, Figure, Plan, Rounds, Table
from tools.measurements.survey import survey

Line = tuple[str | Figure, ...]


def cleanups(plan: Plan) -> Table:
    count, leased, below_prefix = plan.size((10_000, 1_500, 20_000), (200, 30, 30))
    rounds = plan.size(3, 1)
    files = plan.take(bench("cleanup", 48, operations=count), rounds)
    workers = plan.take(bench("cleanup-worker", 50, operations=count))
    objects = plan.take(bench("cleanup-objects", 25, operations=leased, needs=("minio",)))
    prefix = plan.take(bench("cleanup-prefix", 50, operations=below_prefix, needs=("minio",)))

    def line(what: str, taken: Rounds, scenario: str, *, with_acquires: bool = True) -> Line:
        acquire = taken.time("p50_ms").ranged if with_acquires else ""
        return what, taken.number("rate_per_s").ranged, acquire, taken.time("renewal_p99_ms"), scenario

    return Table(
        f"Meanwhile a second client renews {RENEWALS_PER_S} times a second. Where a row gives the p50 of a lone"
        f" acquire, a third client acquires one lease after another. The files have {counted(rounds, 'round')}.",
        ("what falls due", "deleted a second", "p50 of a lone acquire", "renewals' p99", "scenario"),
        [
            line(f"{count:,} files", files, "`cleanup`"),
            ("as many while nobody calls", files.number("undisturbed_per_s").ranged, "", "", ""),
            line(
                "as many for one worker whose function does nothing",
                workers.where(function="async"),
                "`cleanup-worker`",
            ),
            line("the same with a synchronous function", workers.where(function="sync"), ""),
            line(
                f"{leased:,} neighbouring objects on MinIO, each with a lease",
                objects,
                "`cleanup-objects`",
                with_acquires=False,
            ),
            (
                "as many by a bare `DeleteObjects`, without a cluster",
                objects.time("bare_delete_ms").per_s(leased),
                "",
                "",
                "",
            ),
            line(f"{below_prefix:,} objects below one prefix", prefix, "`cleanup-prefix`", with_acquires=False),
        ],
    )


def azure(plan: Plan) -> Table:
    blobs = plan.size(3_000, 2_000)
    path = "tests/end_to_end/test_azure_speed.py"
    taken = plan.take(long_test(path, 200, needs=("azurite",), AZURE_BLOBS=blobs))

    def line(what: str, name: str) -> Line:
        rate = taken.number(name)
        return what, rate, rate / taken.number("loop_per_s")

    return Table(
        f"In `AZURE_BLOBS={blobs} pytest -s -m long {path}`, {blobs:,} blobs go in each way in turn.",
        ("what", "deleted a second", "against the loop"),
        [
            line("a bare loop over `delete_blob`, without a cluster", "loop_per_s"),
            line("a bare loop over `delete_blobs`, with 256 in a request", "batch_per_s"),
            line("the cluster, each blob with a lease", "leased_per_s"),
            line("the cluster, all blobs below one prefix", "prefix_per_s"),
        ],
    )


def references(plan: Plan) -> Table:
    files, rounds, idle_s = plan.size((1_000_000, 3, 20), (1_000, 2, 1))
    taken = plan.take(script("tools/measure_references.py", 400, files, rounds, idle_s, needs=("postgres",)))
    turns = Rounds(taken.name, [rows for number in range(rounds) for rows in taken.where(round=number).rounds])
    idle = turns.time("idle_p99_ms")
    surveying = turns.time("survey_p99_ms")
    return Table(
        f"In `python tools/measure_references.py`, rows hold {files:,} files. A client acquires one lease after another,"
        f" in turns while the cluster is idle and while it surveys them, in {counted(rounds, 'round')}.",
        ("what", "measured"),
        [
            ("a survey takes", turns.time("survey_ms").ranged),
            ("a lone acquire's p99 on the idle cluster", idle.ranged),
            ("the same during the survey", surveying.ranged),
            ("that is, against the idle cluster", (surveying / idle).ranged),
            ("elections in all rounds", taken.number("elections")),
            (f"commits of ten idle places in {3 * idle_s} s between surveys", taken.number("commits")),
            ("their connections in that time", taken.number("connections")),
        ],
    )


def expiry(plan: Plan) -> Table:
    count = plan.size(100_000, 200)
    taken = plan.take(bench("mass-expiry", 350, operations=count))
    many, one = cases = taken.where(holders=count), taken.where(holders=1)
    cleaned = ("never: the brake engages" if each.has("brake") else each.time("cleaned_ms") for each in cases)
    times = {
        "the other namespace's resource is gone after its grace, at worst": "bystander_waited_ms_max",
        "renewals' p99": "renewal_p99_ms",
        "the last lease has ended": "ended_ms",
    }
    return Table(
        f"In `mass-expiry --operations {count}`, that many leases expire together, while another namespace releases one"
        " resource after another.",
        ("", "a holder each", "one holder"),
        [
            *((what, many.time(name), one.time(name)) for what, name in times.items()),
            ("the last resource is cleaned", *cleaned),
        ],
    )


def postgres(plan: Plan) -> Table:
    lives, rounds = plan.size((20_000, 3), (100, 1))
    taken = plan.take(bench("lifecycle", 110, target="postgres", operations=lives), rounds)
    at_rate = f"at {lifecycle.STEADY_PER_S} lives a second"

    def line(what: str, load: str, cell: Callable[[Rounds], str | Figure]) -> Line:
        return what, *(cell(taken.where(target=each, load=load)) for each in ("self", "postgres-standbys", "postgres"))

    def lateness(one: Rounds) -> str:
        return f"{one.time('late_p50_ms')}, {one.time('late_p99_ms')}"

    callers = f"{lifecycle.CALLERS} callers that never pause"
    return Table(
        f"They take {counted(rounds, 'round')} of `bench --target postgres --operations {lives}` in turns, with"
        f" PostgreSQL {taken.text('postgres_version')}.",
        ("what", "GarbageTruck", "PostgreSQL with standbys", "PostgreSQL alone"),
        [
            line(f"such lives a second, {callers}", "full", lambda one: one.number("rate_per_s").ranged),
            line("processor time for each, with the callers'", "full", lambda one: one.time("cpu_ms_per_life")),
            line("from a file's deadline until it is gone: p50, p99", "full", lateness),
            line("the most files that were overdue at once", "full", lambda one: one.number("backlog_max")),
            ("renewals' p99 meanwhile", taken.where(target="self", load="full").time("renewal_p99_ms"), "", ""),
            line(f"{at_rate}: the same lateness", "steady", lateness),
            line(f"{at_rate}: p50 of a lease", "steady", lambda one: one.time("p50_ms")),
        ],
    )


def etcd(plan: Plan) -> Table:
    rounds, duration_s, ending, kills = plan.size((3, 2, 10_000, 5), (1, 0.2, 200, 1))
    beside = partial(bench, target="etcd")
    single = plan.take(beside("acquire", 22, duration_s=duration_s), rounds)
    client = plan.take(beside("acquire-client", 28, duration_s=duration_s), rounds)
    pool = plan.size({}, {"scenarios.POOL": 1_000})
    batches = plan.take(beside("renew-batch", 42, duration_s=duration_s, constants=pool))
    heartbeats = plan.take(bench("session-heartbeat", 16, duration_s=duration_s))
    expired = plan.take(beside("mass-expiry", 70, operations=ending))
    failover = plan.take(beside("failover", 55, operations=kills))

    def both(taken: Rounds, cell: Callable[[Rounds], str | Figure], **wanted: object) -> list[str | Figure]:
        return [cell(taken.where(target=each, **wanted)) for each in ("self", "etcd")]

    def rate(one: Rounds) -> str:
        return one.number("rate_per_s").ranged

    streamed = scenarios.STREAMS * max(scenarios.WINDOWS)
    kept_alive = rate(batches.where(target="etcd", in_flight=streamed))  # etcd has only this way to renew
    beats = heartbeats.where(in_flight=streamed).number("rate_per_s").times(scenarios.LEASES_PER_SESSION)
    ended = (expired.where(**each).time("ended_ms") for each in ({"holders": ending}, {"target": "etcd"}))
    return Table(
        f"Acquires have {counted(rounds, 'round')} of {duration_s} s, and the rest have one. The version of etcd is"
        f" {single.text('etcd_version')}.",
        ("what", "GarbageTruck", "etcd", "scenario"),
        [
            ("acquires a second, 64 in flight", *both(single, rate, in_flight=64), "`acquire`"),
            ("their p99", *both(single, lambda one: one.time("p99_ms"), in_flight=64), ""),
            ("p50 and p99 with one in flight", *both(single, _percentiles, in_flight=1), ""),
            (
                "acquires a second through the Python client, 64 callers",
                *both(client, rate, in_flight=64),
                "`acquire-client`",
            ),
            ("the same, 512 callers", *both(client, rate, in_flight=512), ""),
            ("the same, p50 of one caller", *both(client, lambda one: one.time("p50_ms"), in_flight=1), ""),
            (
                "leases renewed a second; here 1,000 to a call",
                rate(batches.where(batch=1_000)),
                kept_alive,
                "`renew-batch`",
            ),
            (
                f"the same by heartbeats; here {scenarios.LEASES_PER_SESSION} to a session",
                beats,
                kept_alive,
                "`session-heartbeat`",
            ),
            (f"{ending:,} leases that expire together have ended after", *ended, "`mass-expiry`"),
            (f"writes resume after `kill -9` of the leader, median of {kills}", *both(failover, _outage), "`failover`"),
        ],
    )


def _percentiles(taken: Rounds) -> str:
    return f"{taken.time('p50_ms')}, {taken.time('p99_ms')}"


def _outage(taken: Rounds) -> Figure:
    return taken.time("failover_ms")


def size(plan: Plan) -> Table:
    steps, duration_s = plan.size((scenarios.GROWTH, 3), ((100, 2_000), 0.2))
    lines = [*_snapshots(plan), *_restart_and_lists(plan)]
    constants = {"scenarios.GROWTH": steps}
    growth = plan.take(bench("growth", 160, duration_s=duration_s, constants=constants, needs=("matplotlib",)))
    least, most = (growth.where(leases=each).number("rate_per_s") for each in (steps[0], steps[-1]))
    lines += [(f"acquires among {steps[-1]:,} leases, against {steps[0]:,}", f"{most / least} of the rate", "`growth`")]
    return Table(
        f"`growth` measures each step for {duration_s} s. The last row is from a test with one node, without TLS.",
        ("what", "measured", "scenario"),
        [*lines, *_keeps(plan), _streams(plan)],
        growth=[row for rows in growth.rounds for row in rows if "leases" in row],
    )


def _snapshots(plan: Plan) -> list[Line]:
    leases, copied = plan.size((1_000_000, 1_000_000), (20_000, 1_000))
    hurry = plan.size({}, {"scenarios.RENEWALS_PER_S": 10**6, "scenarios.CALM_NS": 10**9})
    memory = plan.take(bench("memory", 350, operations=leases, constants=hurry, needs=plan.size(("memory",), ())))
    copies = plan.take(bench("copies", 400, operations=copied, needs=plan.size(("postgres", "memory"), ("postgres",))))
    within, without = memory.time("probe_p99_ms_within"), memory.time("probe_p99_ms_without")
    return [
        (
            f"{leases:,} leases with their resources",
            f"{memory.number('bytes_per_lease')} B each; a node's peak is {memory.number('resident_peak_mib_max')} MiB",
            "`memory`",
        ),
        (
            "a snapshot of them, at worst",
            f"{memory.time('snapshot_ms_max')}; acquires' p99 is {within} meanwhile, otherwise {without}",
            "`memory`",
        ),
        (
            f"a snapshot of {copied:,} leases, copied to PostgreSQL",
            f"{copies.time('copied_ms')}, {copies.number('copy_mib')} MiB",
            "`copies`",
        ),
        (
            "a restore from there",
            f"{copies.time('restored_ms')}, then {copies.time('serving_ms')} until the node serves",
            "`copies`",
        ),
    ]


def _restart_and_lists(plan: Plan) -> list[Line]:
    leases = plan.size(100_000, 250)
    restart = plan.take(bench("restart", 55, operations=leases))
    lists = plan.take(bench("list", 60, operations=leases))

    def rates(listed: str) -> str:
        small, large = (lists.where(listed=listed, page_size=each).number("rate_per_s") for each in (100, 1_000))
        return f"{small} and {large} a second"

    restarted = f"one node {restart.time('follower_ms')}, all three {restart.time('all_nodes_ms')}"
    return [
        (f"a restart with {leases:,} leases", restarted, "`restart`"),
        (f"listing {leases:,} leases, in pages of 100 and of 1,000", rates("leases"), "`list`"),
        ("listing their resources, likewise", rates("resources"), "`list`"),
    ]


def _keeps(plan: Plan) -> list[Line]:
    count, more, turns = plan.size((1_000_000, 3_000_000, 30), (3_000, 3_000, 2))
    fewest_turns = {"keeps.PAIRS": 2, "keeps.WARM_UP_PAIRS": 0}
    some = plan.take(bench("keeps", 135, operations=count, constants={"keeps.PAIRS": turns}))
    many = plan.take(bench("keeps", 190, operations=more, constants=fewest_turns))
    single, batched = (some.where(batch=each).ratio("ratio_to_without") for each in (1, 100))

    def cost(taken: Rounds) -> str:
        return (
            f"{taken.number('bytes_per_keep_grown')} B each; their snapshot takes {taken.time('snapshot_ms_max')} and"
            f" {taken.number('snapshot_mib')} MiB; all three nodes restart in {taken.time('all_nodes_ms')}"
        )

    return [
        (f"{count:,} keeps", cost(some), "`keeps`"),
        (
            f"acquires beside them, against a cluster without; {turns} turns",
            f"{single} of the rate; in batches {batched}",
            "`keeps`",
        ),
        (f"{more:,} keeps", cost(many), "`keeps`"),
    ]


def _streams(plan: Plan) -> Line:
    sessions, path = plan.size(10_000, 1_000), "tests/end_to_end/test_many_streams.py"
    taken = plan.take(long_test(path, 125, IDLE_SESSIONS=sessions))
    added = f"{taken.number('added_mib')} MiB and {taken.number('added_cores')} cores"
    return (
        f"the [streams](lifetimes.md#the-number-of-streams) of {sessions:,} idle sessions",
        f"a node serves {taken.number('streams')} over {taken.number('connections')} connections, which adds {added}",
        f"`{path}`",
    )


def workers(plan: Plan) -> Table:
    orphans, idle, rest_s, releasing_s = plan.size((20_000, 200, 20, 10), (300, 3, 1, 1))
    constants = {"ORPHANS": orphans, "WORKERS": idle, "REST_S": rest_s, "RELEASING_S": releasing_s}
    constants |= plan.size({}, {"SHORTENING_S": 1})
    taken = plan.take(bench("workers", 95, constants={f"workers.{name}": each for name, each in constants.items()}))
    rest, returning = taken.where(phase="at rest"), taken.where(phase="a host returns")
    among, without = rest.number("leader_cpu_percent"), rest.number("leader_cpu_percent_without")
    return Table(
        f"Here `workers` has {idle} idle workers, and {orphans:,} due orphans of {orphans // ORPHANS_PER_HOST:,} absent"
        f" hosts. The cluster rests for {rest_s} s, and then leases are released for {releasing_s} s.",
        ("what", "measured"),
        [
            ("the leader's share of a core at rest", f"{among}%; without them {without}%"),
            ("from a release until its worker's function starts: p50, p99", _percentiles(rest)),
            (
                f"from the start of a returning host's worker until its {ORPHANS_PER_HOST} cleanups have started",
                returning.time("max_ms"),
            ),
        ],
    )


def loads(plan: Plan) -> Table:
    callers, resources, watchers, cap_mib, silent = plan.size((60, 100_000, 1_000, 300, 2_000), (2, 2_000, 10, 200, 20))
    duration_s = plan.size(15, 1)

    def line(what: str, scenario: str, usual_s: float, size: int, *needs: str) -> Line:
        taken = plan.take(chaos(scenario, usual_s, size=size, duration_s=duration_s, needs=needs))
        refusal = f"; the nodes refuse after {taken.number('refused_after')} leases" if "cgroup" in needs else ""
        return what, f"{taken.time('renewal_ms_p99')}{refusal}", f"{taken.number('session_ttl_s')} s", f"`{scenario}`"

    return Table(
        f"`garbagetruck chaos run SCENARIO --duration {duration_s}s` keeps {SESSIONS} sessions beside each load, for at"
        " least that long. A run counts only if no session is lost, and the leader stays.",
        ("load", "p99 of the sessions' renewals", "their TTL", "scenario"),
        [
            line(f"{callers} callers of batches of 1,000", "load-batches", 55, callers),
            line(f"20 callers of lists that find nothing among {resources:,} resources", "load-lists", 55, resources),
            line(f"{watchers:,} watchers while 20,000 leases are taken", "load-watchers", 50, watchers),
            line(f"nodes capped at {cap_mib} MiB are filled", "load-memory", 90, cap_mib, "cgroup"),
            line(f"{silent:,} silent connections to each port of the leader", "load-connections", 40, silent),
        ],
    )


def other(plan: Plan) -> Table:
    return Table(
        "The commands run in a checkout, and `bench` stands for `garbagetruck bench`.",
        ("what", "measured", "command"),
        [*_calls(plan), *_short_programs(plan), *_scan_and_import(plan), *_history(plan), *_console(plan), _loss(plan)],
    )


def _calls(plan: Plan) -> list[Line]:
    blocks_s, closed_s, rounds = plan.size((5, 2, 2), (0.5, 0.2, 1))
    blocks = plan.take(bench("temp-file", 20, duration_s=blocks_s))
    in_async, in_sync = (blocks.where(block=each).ratio("ratio_to_lease") for each in ("async", "sync"))

    def closed(scenario: str) -> Figure:
        constants = {"scenarios.LEVELS": [64], "scenarios.POOL": 1_000}
        taken = plan.take(bench(scenario, 18, target="closed", duration_s=closed_s, constants=constants), rounds)
        with_tls, without = (taken.where(target=each, in_flight=64).number("rate_per_s") for each in ("closed", "self"))
        return with_tls / without

    return [
        (
            "a `temp_file` block, against a lease block that creates its file",
            f"{in_async} times as long; synchronous {in_sync}",
            f"`bench --scenario temp-file --duration {blocks_s}s`",
        ),
        (
            "TLS and an enforced token, 64 calls in flight",
            f"acquires at {closed('acquire').ranged} and renewals at {closed('renew').ranged} of the rate without",
            f"`bench --target closed --rounds {rounds} --duration {closed_s}s`",
        ),
    ]


def _short_programs(plan: Plan) -> list[Line]:
    runs, pairs = plan.size((2, 5), (1, 1))
    fixture = plan.take(script("tools/measure_fixture.py", 20, runs))
    startup = plan.take(script("tools/compare_startup.py", 20, ".", pairs)).where(clock="wall")
    return [
        (
            "the test fixture is ready; each further test, with ten resources and 30 days skipped",
            f"{fixture.time('ready_ms')}; {fixture.time('further_ms')}",
            f"`python tools/measure_fixture.py {runs}`",
        ),
        (
            "`garbagetruck --help`; `lease acquire`",
            "; ".join(str(startup.where(command=each).time("took_ms")) for each in ("--help", "lease acquire")),
            f"`python tools/compare_startup.py . {pairs}`",
        ),
    ]


def _scan_and_import(plan: Plan) -> list[Line]:
    files, lines = plan.size((100_000, 50_000), (1_000, 100))
    scans = plan.take(script("tools/measure_scan.py", 55, files))
    imported = plan.take(script("tools/measure_import.py", 35, lines))

    def cost(*, misspelled: bool) -> str:
        one = scans.where(misspelled=misspelled)
        return f"{one.time('took_ms')}, {one.number('peak_mib')} MiB"

    return [
        (
            f"a scan of {files:,} empty files, 70% referenced",
            cost(misspelled=False),
            f"`python tools/measure_scan.py {files}`",
        ),
        ("the same, with every reference misspelled", cost(misspelled=True), ""),
        (f"an import of {lines:,} lines", imported.time("took_ms"), f"`python tools/measure_import.py {lines}`"),
    ]


def _history(plan: Plan) -> list[Line]:
    rows = plan.size(200_000, 2_000)
    taken = plan.take(script("tools/measure_history.py", 40, rows, needs=("postgres",)))

    def searches(storage: str) -> str:
        return ", ".join(str(taken.where(storage=storage).time(each)) for each in ("name", "target", "one hour"))

    return [
        (
            f"a history of {rows:,} rows in PostgreSQL: search by name, by target, for one hour",
            searches("postgres"),
            f"`python tools/measure_history.py {rows}`",
        ),
        ("the same in a folder", searches("folder"), ""),
    ]


def _console(plan: Plan) -> list[Line]:
    leases, resources = plan.size((500_000, 100_000), (10_000, 1_000))
    of_pages, of_search = "tests/unit/observe/test_console.py", "tests/end_to_end/test_console_search.py"
    pages = plan.take(long_test(of_pages, 60, CONSOLE_LEASES=leases))
    search = plan.take(long_test(of_search, 30, SEARCHED_RESOURCES=resources, SEARCHES=1))
    return [
        (
            f"a page of the console at {leases:,} leases, without Raft",
            f"{pages.time('quickest_ms')} to {pages.time('slowest_ms')}",
            f"`pytest -s -m long {of_pages}`",
        ),
        (
            f"the console searches {resources:,} resources",
            search.time("search_ms"),
            f"`SEARCHED_RESOURCES={resources} pytest -s -m long {of_search}`",
        ),
    ]


def _loss(plan: Plan) -> Line:
    runs, rate_per_s, load_s = plan.size((3, 500, 8), (1, 100, 4))
    lost = plan.take(disaster(30, rate_per_s=rate_per_s, load_s=load_s), runs).time("lost_after_ms")
    return (
        f"writes lost with every disk, at {rate_per_s} acquires a second; {counted(runs, 'time')}",
        f"the last {lost}; at worst {lost.greatest}",
        f"`python -m examples.disaster --runs {runs}`",
    )


TABLES: Mapping[str, Declaration] = {
    each.__name__: each
    for each in (
        cleanups,
        azure,
        references,
        survey,
        expiry,
        scratch,
        blocks,
        spread,
        postgres,
        etcd,
        size,
        workers,
        loads,
        other,
    )
}
