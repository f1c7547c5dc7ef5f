"""FORMAT: the digest, the hash of the whole state."""

import msgspec
import xxhash

from garbagetruck.cluster.machine.records import HISTORY_MIB_DEFAULT, features
from garbagetruck.cluster.machine.state.state import State


def compute_digest(state: State) -> int:
    """Return a 64-bit hash of the state, except its recent events. Nodes compare it to detect divergence (I3).

    The tables are cheap to include, because they maintain a running sum of their rows' hashes. A field that was added
    in a later feature level is omitted while it is unset, so that older nodes compute the same hash.
    """
    as_maps = state.features.holder_maps
    rest = (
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
        *((state.level_used, state.skipped) if state.level_used > features.LEVEL_OLDEST else ()),
        *(() if state.quarantine is None else (state.quarantine,)),
        *((state.incarnation_id,) if state.incarnation_id else ()),
        *((state.stories_ms_max,) if state.stories_ms_max else ()),
        *((state.history_mib_max,) if state.history_mib_max != HISTORY_MIB_DEFAULT else ()),
        *((state.time_notes,) if state.time_notes else ()),
        *([(name, known if as_maps else list(known)) for name, known in state.renewers.items() if known]),
        *(() if state.fleet is None else (state.fleet, state.fleet_missing if as_maps else list(state.fleet_missing))),
        *(() if state.keeping is None else (state.keeping,)),
    )
    return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(rest))
