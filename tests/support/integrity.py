"""Checks that hold in any state: rebuild the digest and the indexes from the tables, and compare them."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from garbagetruck.cluster.machine import backlog, erasure_marks
from garbagetruck.cluster.machine.holders.brakes import mass_losses
from garbagetruck.cluster.machine.lost_writes import doubts
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import (
    REFUSAL_HOLDS,
    TOKEN_COUNTER_BITS,
    UNRENEWED,
    AnswerKind,
    ResourceKey,
    ResourceState,
    Revival,
)
from garbagetruck.cluster.machine.records.target_index import _hash
from garbagetruck.cluster.machine.snapshots import capturing, inspecting, loading
from garbagetruck.cluster.machine.state import State, indexes
from garbagetruck.cluster.machine.state.indexes import TimerKey, TimerKind
from garbagetruck.cluster.machine.state.tables import DigestSum, keep_table


def state_of(machine: Machine) -> State:
    return machine._state


def check(machine: Machine) -> None:
    """Fail with what differs."""
    state = state_of(machine)
    check_digest(state)
    check_delays(state)
    check_doubts(state)
    check_records(state)
    check_lease_indexes(state)
    check_resource_indexes(state)
    check_timers(state)
    check_keeps(state)
    check_protections(state)
    check_erasures(state)
    check_bounds(state)


def check_digest(state: State) -> None:
    rebuilt = State()
    for name, table in state.tables().items():
        copy = getattr(rebuilt, name)
        for key, record in table.items():
            copy.put(key, record)
        assert getattr(copy, "size_bytes", 0) == getattr(table, "size_bytes", 0)
    assert rebuilt.digest.value == state.digest.value, "the digest does not follow the tables"


def check_records(state: State) -> None:
    by_resource: dict[ResourceKey, list[str]] = {}
    for lease_id, lease in state.leases.items():
        assert lease_id == lease.id
        assert lease_id not in state.ended_leases
        by_resource.setdefault((lease.namespace, lease.resource), []).append(lease_id)
        if lease.session_id:
            session = state.sessions.get(lease.session_id) or state.draining.get(lease.session_id)
            assert session is not None, "a lease's session is there or draining"
            assert (session.namespace, session.holder) == (lease.namespace, lease.holder)
    targets: Counter[str] = Counter()
    for key, resource in state.resources.items():
        assert key == (resource.namespace, resource.name)
        assert key not in state.tombstones
        assert list(erasure_marks.list_leases(state, resource)) == by_resource.pop(key, [])
        live = resource.state is ResourceState.LIVE
        assert live == bool(resource.leases)
        assert not (live and resource.claims), "a claimed generation is never adopted"
        assert (resource.state is ResourceState.CLAIMED) == (resource.claim is not None)
        assert live or resource.cleanup is not None or resource.holds, "nothing keeps it"
        assert live or resource.orphaned_ms <= state.clock_ms
        targets.update(each.target for each in resource.cleanups if not resource.is_guest)
        if resource.steps is not None:
            assert resource.cleanup == resource.cleanups[resource.steps.done]
            assert resource.claims or not resource.steps.done, "what is partly gone is never adopted"
    assert not by_resource, "a lease without its resource"
    for key in state.pending_verdicts:
        assert state.resources[key].state is ResourceState.CLAIMED, "a verdict waits for a claim"
    assert all(state.resources[key].claims for key in state.late_attempts), "a straggler was claimed for"
    for kept in map(state.resources.__getitem__, state.kept):
        assert kept.leases or kept.holds or kept.claim, "nobody has it any more"
        assert kept.state not in (ResourceState.DUE, ResourceState.DEAD_LETTER), "what is kept waits for no attempt"
    for key, progress in state.row_batch_progress.items():
        assert not state.resources[key].is_intact, "what may be partly deleted cannot be leased"
        assert state.resources[key].claim or not progress.reserved, "only a claim reserves batches"
    for key, answer in state.answers.items():
        assert not state.resources[key].leases, "what is leased was not asked about"
        assert answer.kind is AnswerKind.NOT_YET or state.resources[key].claims, "nobody has asked for it"
    assert state.answers.locked == {key for key, answer in state.answers.items() if answer.is_locked}
    kinds = Counter(each.kind for each in state.answers.values())
    assert all(state.answers.count(kind) == kinds[kind] for kind in AnswerKind)
    assert all(count == 1 for count in targets.values())
    for target in targets:
        assert not any(other.startswith(target + "/") for other in targets), "targets overlap"
    highest = (state.incarnation << TOKEN_COUNTER_BITS) + state.token_counter
    assert all(lease.token <= highest for lease in state.leases.values())


def check_keeps(state: State) -> None:
    loaded, index = keep_table.KeepTable(DigestSum(), 0), state.keeps._index
    loaded.bulk_load(list(state.keeps.values()))
    assert (loaded.counts, loaded.weights) == (state.keeps.counts, state.keeps.weights)
    pairs = [(each, block.number) for block in loaded.values() for each in keep_table._fingerprints(block)]
    assert all(number in index.candidate_block_numbers(each) for each, number in pairs), "the index lacks a fingerprint"
    if index is not None:  # nearly all of its 65,536 buckets are empty
        assert sum(map(len, filter(None, index._buckets))) == len(pairs) * index.PAIR.size, "the index has too many"
    for block in state.keeps.values():
        above, needed = dict(keep_table.FOLDER.iter_unpack(block.folders)), set()
        for folder in {each.folder for each in keep_table.unpack_keeps(block)}:
            while folder != keep_table.NOTHING:
                needed.add(folder)
                folder = above[folder]  # noqa: PLW2901
        assert needed == set(above), "a block lists exactly the folders above its keeps"
    assert all(state.resources[key].state is ResourceState.ORPHANED for key in state.blocked)
    assert all(key in state.resources for key in (*state.unkeepings, *state.readings))
    assert state.readings.readers == Counter(one for each in state.readings.values() for one in each.fingerprints)
    for table in state.blocked, state.unkeepings:
        assert _counted(table.counts) == Counter(namespace for namespace, _ in table)


def check_protections(state: State) -> None:
    for each in state.resources.values():
        assert not (each.is_guest and state.will_be_cleaned(each)), "I1: a guest would delete what it does not own"
        if each.only_protects:
            assert each.state in (ResourceState.LIVE, ResourceState.ORPHANED), "I19: what only protects became due"
            assert each.leases or each.holds or each.due_ms, "nobody has it any more"
            assert (len(each.cleanups), each.claims, each.key in state.kept) == (1, 0, False)


def check_erasures(state: State) -> None:
    marked = {key: each.erasure_id for key, each in state.resources.items() if each.erasure_id}
    assert marked == {key: each.id for key, each in state.erasures.items()}
    for key, erasure in state.erasures.items():
        resource = state.resources[key]
        assert state.will_be_cleaned(resource), "I20: nothing would erase it"
        assert key not in state.blocked
        assert key not in state.pending_verdicts
        assert all(erasure_marks.finishes_first(state, state.leases[each]) for each in resource.leases)
        assert not any(erasure_marks.finishes_first(state, state.leases[each]) for each in erasure.set_aside), "I1"
    fingerprints = Counter(one for each in state.erasures.values() for one in each.kept_fingerprints)
    assert dict(state.erasures.kept_fingerprints) == fingerprints


def check_doubts(state: State) -> None:
    covered = (
        [each for each in state.resources.values() if doubts.is_in_doubt(state, each)] if state.doubts.rows else []
    )
    listed = {(name, each) for name, some in state.in_doubt.items() for each in some}
    assert listed == {(each.namespace, each.generation) for each in covered}
    assert all(not each.claim and each.generation <= state.doubts[each.namespace].generation_max for each in covered)


def check_delays(state: State) -> None:
    """The oldest due thing of each namespace is never missed, and nothing else is listed."""
    due = {
        each.generation: each
        for each in state.resources.values()
        if each.state not in (ResourceState.LIVE, ResourceState.ORPHANED) or each.key in state.blocked
    }
    for generation, resource in due.items():
        if (delay := state.delays.rows.get(generation)) is None:
            assert resource.claim is not None or resource in state.ready
            assert state.first_due_ms(resource) == resource.due_ms
        else:
            assert delay.since_ms == (resource.first_due_ms or delay.since_ms)
            assert delay.group.queue == indexes.queue_of(resource)
    unswept = (each for each in state.delays.rows if each not in due)
    assert all(state.resources.get_by_generation(each).due_ms <= state.clock_ms for each in unswept)
    groups = {each.group for each in state.delays.rows.values()}
    assert sorted(state.delays.oldest()) == sorted(
        min(each for each in state.delays.rows.values() if each.group == group) for group in groups
    )


def check_lease_indexes(state: State) -> None:
    holders: dict[tuple[str, str], list[str]] = {}
    sessions: dict[str, list[str]] = {}
    for lease_id, lease in state.leases.items():
        holders.setdefault((lease.namespace, lease.holder), []).append(lease_id)
        if lease.session_id:
            sessions.setdefault(lease.session_id, []).append(lease_id)
    assert {key: list(state.leases_by_holder.values(key)) for key in holders} == holders
    assert len(state.leases_by_holder) == len(holders)
    assert {key: list(state.leases_by_session.values(key)) for key in sessions} == sessions
    assert len(state.leases_by_session) == len(sessions)
    _check_sets(state.holders, holders, "")
    for name, lost in state.expired_holders.items():
        assert sum(
            each in state.renewed_leases[name] for each in lost
        ) <= mass_losses._upper_bound_of_lost_holders_with_leases(state, name)
    marked = {*state.leases, *map("\n".join, holders), *(f"\n{each}" for each in (*state.sessions, *state.draining))}
    assert {key for key in state.lockouts if "\n\n" not in key} <= marked, "a mark outlives what it is about"
    renewed = Counter((each.namespace, each.holder) for each in state.leases.values() if each.renewal is not UNRENEWED)
    assert renewed == {(name, each): n for name, some in state.renewed_leases.items() for each, n in some.items()}
    assert set(state.admissions) <= set(state.leases), "an admission outlives its ticket"
    known = Counter(key[0] for key in renewed if key[1] in state.renewers.get(key[0], ()))
    assert _counted(state.renewers_with_leases) == known
    _check_sets(state.lease_tokens, [(each.namespace, each.token) for each in state.leases.values()], 0)
    _check_sets(state.session_tokens, [(each.namespace, each.token) for each in state.sessions.values()], 0)
    assert list(state.leases.after(0)) == [(lease.token, lease.id) for lease in state.leases.values()]
    assert list(state.sessions.after(0)) == [(each.token, each.id) for each in state.sessions.values()]


def check_resource_indexes(state: State) -> None:
    every = list(state.resources.values())
    _check_sets(state.generations, [((each.namespace, each.state), each.generation) for each in every], 0)
    _check_sets(state.resources._names, [each.key for each in every], "")
    held = [each for each in every if not each.leases and any(hold.id in REFUSAL_HOLDS for hold in each.holds)]
    assert state.refused_holds == Counter(each.namespace for each in held)
    assert _counted(state.resource_totals) == Counter(namespace for namespace, _ in state.resources)
    assert list(state.resources.after(0)) == [
        (each.generation, state.resources[key]) for key, each in state.resources.items()
    ]
    assert len(state.resources) == len(list(state.resources))
    owners = {step.target: each.generation for each in every for step in each.cleanups if not each.is_guest}
    guests = {(each.cleanup.target, each.key) for each in every if each.is_guest}
    assert {(target, key) for target, keys in state.guests.items() for key in keys} == guests
    assert all(state.guests.values())
    assert dict(state.guests_below) == Counter(each for target, _ in guests for each in indexes.parent_paths(target))
    assert dict(state.targets._owners.items()) == {_hash(target): owner for target, owner in owners.items()}
    below: Counter[str] = Counter()
    for target in owners:
        parts = target.split("/")
        below.update("/".join(parts[:length]) for length in range(1, len(parts)))
    counted = Counter(state.targets._below)
    counted.update(dict.fromkeys(state.targets._around[1], state.targets._gained))
    assert _counted(counted) == {_hash(container): count for container, count in below.items()}
    by_end = sorted(state.embargoes.values(), key=lambda each: each.until_ms)
    embargoed = {target: each.until_ms for each in by_end for target in each.targets}
    assert dict(state.embargoes.targets._owners.items()) == {_hash(each): ms for each, ms in embargoed.items()}
    outliving = Counter(namespace for namespace, name in state.embargoes if (namespace, name) not in state.resources)
    assert outliving == Counter(
        {
            name: count
            for name in (*state.namespaces, *outliving)
            if (count := state.embargoes.count_without_resource(name))
        }
    )
    lists = {
        (host, namespace, queue): names
        for host in state.ready.hosts()
        for namespace in state.ready.namespaces(host)
        for queue, names in state.ready.queues(namespace, host).items()
    }
    assert all(lists.values())
    ready = {(namespace, name) for (_, namespace, _), names in lists.items() for name in names}
    assert Counter(queue.handler for (_, _, queue), names in lists.items() for _ in names) == state.ready.counts()
    assert Counter((queue.handler, host) for (host, _, queue), names in lists.items() for _ in names) == {
        (handler, host): number
        for handler in state.ready.counts()
        for host, number in state.ready.counts_by_host(handler).items()
    }
    claimable = {
        key
        for key, each in state.resources.items()
        if each.state is ResourceState.DUE and each.due_ms <= state.clock_ms and not each.holds
    }
    assert ready <= claimable
    assert all(state.resources[key] in state.ready for key in ready), "each is in the queue of its like"
    awaited = [each.generation for each in state.resources.values() if each.revival is Revival.AWAITED]
    assert sorted(each for some in state.awaiting_revival.values() for each in some) == awaited
    if not backlog.has_backlog(state):
        assert ready == claimable


def check_timers(state: State) -> None:
    """Every deadline has a timer entry that fires no later."""
    entries: dict[tuple[int, TimerKey], int] = {}
    for scheduled_ms, kind, key in state.timers.entries():
        entries[kind, key] = min(scheduled_ms, entries.get((kind, key), scheduled_ms))
    things: list[tuple[TimerKind, TimerKey]] = []
    things += [(TimerKind.LEASE, key) for key in state.leases]
    things += [(TimerKind.SESSION, key) for key in state.sessions]
    things += [(TimerKind.EMBARGO, key) for key in state.embargoes]
    things += [(kind, key) for key in state.resources for kind in (TimerKind.CLEANUP_DUE, TimerKind.CLAIM)]
    for kind, key in things:
        deadline_ms = state.deadline_of(kind, key)
        if deadline_ms is not None:
            assert entries.get((kind, key), deadline_ms + 1) <= deadline_ms, f"no timer for {kind.name} {key}"


def check_bounds(state: State) -> None:
    bounds = state.bounds
    assert len(state.events) <= bounds.events_max
    assert [each.index for each in state.events] == list(
        range(state.event_index - len(state.events) + 1, state.event_index + 1)
    )
    for holders in state.expired_holders.values():
        assert list(holders.values()) == sorted(holders.values()), "the brake's memory is in order of time"
    for name, missing in state.brake_missing.items():
        assert missing, "an engaged brake waits for somebody"
        assert state.namespaces[name].brake_engaged
    engaged = {each.name for each in state.namespaces.values() if each.brake_engaged}
    assert engaged == set(state.brake_missing)
    counted = {
        (name, each) for some in (state.expired_holders, state.brake_missing) for name in some for each in some[name]
    }
    assert set(state.exits) <= {*counted, *state.fleet_missing}, "an exit outlives the brakes' memory of its holder"
    assert set(state.streams) <= {*state.sessions, *state.draining}, "a stream outlives its session"


def _check_sets(index, pairs, lowest):
    assert index.counts == Counter(key for key, _ in pairs)
    assert [(key, value) for key in sorted(index.counts) for value in index.after(key, lowest)] == sorted(pairs)


def _counted(counts: Mapping[Any, int]) -> Counter[Any]:
    return Counter({key: count for key, count in counts.items() if count})


def restored(machine: Machine) -> Machine:
    """A machine that is loaded from the other's snapshot, which must also pass the inspection before a restore."""
    written = list(capturing.write(state_of(machine), applied_index=1, term=1))
    inspection = inspecting.Inspection()
    for chunk in written:
        inspection.add(chunk)
    inspection.finish()
    _, state = loading.read(written)
    return Machine(state)


def chunks(capture: capturing.Capture, rows_max: int) -> Iterable[bytes]:
    while (part := capture.part(rows_max)) is not None:
        yield part.encoded()
