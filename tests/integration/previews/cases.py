"""One function for each situation in which an operator confirms something. It stages that, and says what must go."""

from dataclasses import dataclass, field

CASES = {}
"""By the function's name and the way of confirming: the function, and the command or the console's action."""


@dataclass
class Staged:
    """`arguments` follow the command, and `query` the action's URL."""

    going: set[str] = field(default_factory=set)
    arguments: str = ""
    query: str = ""
    asked: set[str] = field(default_factory=set)
    """What is counted, but stays because its handler says so."""


def case(command="", action=""):
    def register(stage):
        for way, name in ("command", command), ("console", action):
            if name:
                CASES[stage.__name__, way] = stage, name
        return stage

    return register


async def stage_pause(world, flags):
    """Return what goes within an hour of the end of the pause. The other things go a little later, or never."""
    dead = await world.dead_letter()
    await world.run(f"cleanup pause {flags}")
    due = await world.lose_rows("row-due", 1)
    await world.advance("1h")
    soon = await world.lose_rows("row-soon", 1)
    await world.advance("30m")
    await world.lose_rows("row-in-grace", 1)
    orphan = await world.orphan("orphan")
    await world.advance("65m")
    await world.timer("timer-in-grace", "55m")
    await world.hold(await world.orphan("held-longer"), "timed", "--for 55m")
    await world.hold(dead, "audit")
    erased = await world.timer("erased", "7d")
    await world.mark_for_erasure(erased)
    timer = await world.timer("timer", "45m")
    held = await world.hold(await world.orphan("held-briefly"), "timed", "--for 45m")
    return {*due, *soon, orphan, erased, timer, held}


@case(action="resume")
async def resume_namespace(world):
    going = await stage_pause(world, "")
    return Staged(going, query="ns=default", asked={await world.orphan("wanted", "asking")})


@case("cleanup resume", "resume")
async def resume_cluster(world):
    going = await stage_pause(world, "-A")
    await world.run("namespace set still-paused")
    await world.run("cleanup pause -n still-paused")
    await world.orphan("paused", namespace="still-paused")
    return Staged({*going, await world.orphan("elsewhere", namespace="other")}, "-A")


@case("cleanup resume", "release-brake")
async def release_brake(world):
    await world.run("namespace set --brake --brake-holders-min 2 --brake-wait-max 1d")
    names = set()
    for holder in "abc":
        session = await world.open_session(holder)
        names.add(await world.in_session(session, "braked"))
    for holder in "abc":
        world.cluster.crash(holder)
    await world.advance("30m")
    return Staged(names, "--release-brake --reason gone", "ns=default")


@case("cleanup close-breaker", "close-breaker")
async def close_breaker(world):
    await world.run("namespace set --attempts-max 100 --retry-delay-max 1m")
    world.is_backend_up = False
    names = {await world.orphan("failing", "backend") for _ in range(12)}
    await world.advance("12m")
    world.is_backend_up = True
    return Staged(names, "backend --reason mended", "handler=backend")


@case("handler approve")
async def approve(world):
    names = await world.lose_rows("row-excess", 4)
    await world.advance("3h")
    return Staged(names, "app")


@case("handler approve")
async def approve_missing_values(world):
    names = await world.lose_rows("row-stopped", 2)
    for number in range(30):
        world.application.run("INSERT INTO photos (key) VALUES (?)", f"lost-{number}.jpg")
    await world.advance("3h")
    return Staged(names, "app")


@case("cleanup retry", "retry")
async def retry(world):
    name = await world.dead_letter()
    held = await world.hold(await world.dead_letter(), "audit")
    return Staged({name}, "--all", await world.select(name, held))


@case(action="retry")
async def retry_that_revives_others(world):
    """The success of one retries the handler's other dead letters, whose attempts an outage has used up."""
    await world.run("namespace set --attempts-max 1")
    world.is_backend_up = False
    names = [await world.orphan("failing", "backend") for _ in range(3)]
    await world.advance("11m")
    world.is_backend_up = True
    return Staged(set(names), query=await world.select(names[0]))


@case("cleanup now", "now")
async def now_for_many(world):
    dead = await world.dead_letter()
    name = await world.orphan("long-grace", grace="1d")
    held = await world.hold(await world.orphan("long-grace", grace="1d"), "audit")
    return Staged({name}, "--all --reason full", await world.select(name, held, dead))


@case("cleanup now")
async def now_for_one(world):
    name = await world.orphan("long-grace", grace="1d")
    return Staged({name}, f"{name} --reason full")


@case("cleanup finish", "finish")
async def finish_first_of_two_cleanups(world):
    world.is_backend_up = False
    name = world.write("second-step")
    await world.truck.acquire(name, ttl="1s", cleanup=["backend:path=dead", f"file:path={name}"])
    await world.advance("11m")
    return Staged({name}, f"{name} --done --reason gone", await world.select(name))


@case("cleanup discard", "give-up")
async def give_up(world):
    name = await world.dead_letter()
    return Staged(set(), f"{name} --reason gone", await world.select(name))


@case("resource unhold", "unhold")
async def unhold(world):
    name = await world.hold(await world.orphan("unheld"), "audit")
    await world.advance("20m")
    return Staged({name}, f"{name} audit", f"name={name}&hold=audit")


@case("resource unhold", "unhold")
async def unhold_one_of_two(world):
    name = await world.hold(await world.hold(await world.orphan("held-twice"), "audit"), "court")
    return Staged(set(), f"{name} audit", f"name={name}&hold=audit")


@case("resource unhold")
async def unhold_many(world):
    orphan = await world.hold(await world.orphan("unheld"), "audit")
    timer = await world.hold(await world.timer("unheld-timer", "20m"), "audit")
    await world.hold(await world.timer("long-timer", "7d"), "audit")
    return Staged({orphan, timer}, "--hold audit")


@case("resource forget", "forget")
async def forget(world):
    name = await world.orphan("forgotten")
    return Staged(set(), f"{name} --reason mine", f"name={name}")


@case("session close", "end-leases")
async def end_leases(world):
    session = await world.open_session("job")
    name = await world.in_session(session, "alone")
    shared = await world.in_session(session, "shared")
    await (await world.open_session("reader")).acquire(shared)
    await world.hold(await world.in_session(session, "held"), "audit")
    return Staged({name}, session.id, "ns=default&holder=job")


@case("namespace set")
async def lower_grace(world):
    await world.run("namespace set --grace-min 1d")
    orphan = await world.orphan("orphan")
    await world.orphan("own-grace", grace="1d")
    timer = await world.timer("timer", "30m")
    rows = await world.lose_rows("row", 1)
    await world.advance("100m")
    return Staged({orphan, timer, *rows}, "--grace-min 1m")


@case("namespace delete")
async def delete_namespace(_world):
    return Staged(set(), "other")


@case(action="pause")
async def pause(world):
    await world.orphan("orphan")
    return Staged()


@case(action="hold")
async def hold(world):
    return Staged(query=f"name={await world.orphan('orphan')}")


@case(action="keep-for")
async def keep_for(world):
    return Staged(query=f"name={await world.orphan('orphan')}&duration=2h")
