"""Describes a handler's stores as the cluster records them. Pure.

FORMAT: the result is stored, and compared by later versions. A change would stop every cleanup until it is accepted.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.model import StoreRecord
from garbagetruck.cluster.store_comparison import Stores


def describe(settings: HandlerSettings, stores: Sequence[Store], ids: Mapping[str, str]) -> Stores:
    """A handler's stores as the cluster records them. Of one that lists none, all options but the secrets count."""
    stores = stores or [Store("", "the place that its options name", options=ascii(_in_order(settings.options)))]
    return tuple(_record_of(each, settings.kind, ids.get(each.name, "")) for each in stores)


def _record_of(store: Store, kind: str, store_id: str) -> StoreRecord:
    return StoreRecord(store.name, store.place, store.prefix, _digest(kind, store.options), store_id, store.prefix)


def digest_of(handlers: Iterable[tuple[HandlerSettings, Stores]]) -> str:
    """Equal on nodes whose handlers have the same names, places and trash. A node without a trash deletes for good."""
    found = [
        (settings.name, settings.options.get("trash") or "", [(each.name, each.place, each.options) for each in stores])
        for settings, stores in handlers
    ]
    return _digest(ascii(sorted(found, key=lambda each: each[0])))


def _digest(*texts: str) -> str:
    return hashlib.sha256("\0".join(texts).encode(errors="surrogatepass")).hexdigest()[:12]


def _in_order(value: object) -> object:
    """The value with its tables in one order. A `Secret` does not show its content."""
    if isinstance(value, Mapping):
        return {key: _in_order(value[key]) for key in sorted(value)}
    return [_in_order(each) for each in value] if isinstance(value, list) else value
