"""FORMAT: the digest, the hash of the whole state."""

import msgspec
import xxhash

from garbagetruck.cluster.machine.records import HISTORY_MIB_DEFAULT
from garbagetruck.cluster.machine.records.levels import LEVEL_OLDEST
from garbagetruck.cluster.machine.state.state import State


def compute_digest(state: State) -> int:
    """Return a 64-bit hash of the state, except its recent events. Nodes compare it to detect divergence (I3).

    The tables are cheap to include, because they maintain a running sum of their rows' hashes. A field that was added
    in a later feature level is omitted while it is unset, so that older nodes compute the same hash.
    """
    as_maps = state.features.holder_maps
    fields: list[object] = [
        state.digest.value,
        state.cluster_id,
        state.incarnation,
        state.epoch,
        state.leader,
        state.clock_ms,
        state.token_counter,
        state.event_index,
        state.cleanups_paused,
        state.cleanups_pause_reason,
        state.bounds,
        [(name, some if as_maps else list(some.items())) for name, some in state.expired_holders.items() if some],
        [(name, missing if as_maps else list(missing)) for name, missing in state.brake_missing.items()],
    ]
    fields += _list_later_fields(state)
    return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(fields))


def _list_later_fields(state: State) -> list[object]:
    """Return the fields that later feature levels added, without those that are unset. Their order is format."""
    as_maps = state.features.holder_maps
    fields: list[object] = []
    if state.level_used > LEVEL_OLDEST:
        fields += [state.level_used, state.skipped]
    if state.quarantine is not None:
        fields.append(state.quarantine)
    if state.incarnation_id:
        fields.append(state.incarnation_id)
    if state.stories_ms_max:
        fields.append(state.stories_ms_max)
    if state.history_mib_max != HISTORY_MIB_DEFAULT:
        fields.append(state.history_mib_max)
    if state.time_notes:
        fields.append(state.time_notes)
    for name, known in state.renewers.items():
        if known:
            fields.append((name, known if as_maps else list(known)))
    if state.fleet is not None:
        missing = state.fleet_missing if as_maps else list(state.fleet_missing)
        fields += [state.fleet, missing]
    if state.keeping is not None:
        fields.append(state.keeping)
    return fields
