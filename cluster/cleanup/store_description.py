"""Pure functions that convert a handler's stores to the records that the cluster stores for them.

FORMAT: the records are stored, and later versions compare against them. Changing how they are built would stop every
cleanup until an operator accepts the change.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import StoreRecord
from garbagetruck.cluster.store_comparison import Stores


def build_store_records(settings: HandlerSettings, stores: Sequence[Store], ids: Mapping[str, str]) -> Stores:
    """Convert a handler's stores to the records that the cluster keeps for them, with the given ids.

    If the handler lists no stores, the result is a single record that represents all its options except secrets.
    """
    stores = stores or [
        Store("", "the place that its options name", options=ascii(_sort_keys_recursively(settings.options)))
    ]
    return tuple(_build_store_record(each, settings.kind, ids.get(each.name, "")) for each in stores)


def _build_store_record(store: Store, kind: str, store_id: str) -> StoreRecord:
    return StoreRecord(store.name, store.place, store.prefix, _hash_texts(kind, store.options), store_id, store.prefix)


def hash_handler_configuration(handlers: Iterable[tuple[HandlerSettings, Stores]]) -> str:
    """Return a hash of the handlers' names, stores and trash settings, by which nodes compare their configuration.

    The trash settings are included because a node without a trash would delete permanently.
    """
    found = [
        (settings.name, settings.options.get("trash") or "", [(each.name, each.place, each.options) for each in stores])
        for settings, stores in handlers
    ]
    return _hash_texts(ascii(sorted(found, key=lambda each: each[0])))


def _hash_texts(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode(errors="surrogatepass")).hexdigest()[:12]


def _sort_keys_recursively(value: object) -> object:
    """Return a copy of the value with the keys of every mapping sorted. A `Secret` stays masked."""
    if isinstance(value, Mapping):
        return {key: _sort_keys_recursively(value[key]) for key in sorted(value)}
    return [_sort_keys_recursively(each) for each in value] if isinstance(value, list) else value
