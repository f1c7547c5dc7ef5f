"""Slots are counted, bounded and shared."""

from garbagetruck.cluster.cleanup.scheduling import Slots


def test_handlers_share_the_slots_equally() -> None:
    slots = Slots(10, {"a": None, "b": None, "c": None})
    taken = {name: sum(slots.take(name) for _ in range(10)) for name in ("a", "b", "c")}
    assert taken == {"a": 3, "b": 3, "c": 3}
    assert not any(slots.has_room(name) for name in ("a", "b", "c"))
    assert slots.free == 1


def test_a_handler_alone_has_all_slots() -> None:
    slots = Slots(10, {"a": None})
    assert sum(slots.take("a") for _ in range(11)) == 10
    assert slots.free == 0


def test_own_limit_replaces_share_within_total() -> None:
    slots = Slots(4, {"a": 1, "b": 100})
    assert sum(slots.take("a") for _ in range(5)) == 1
    assert sum(slots.take("b") for _ in range(5)) == 3, "all that are left"
    slots.release("a")
    assert slots.free == 1
    assert not slots.take("b"), "it is kept for a"
    assert slots.take("a")


def test_handlers_take_turns_on_scarce_slots() -> None:
    slots = Slots(1, {"a": None, "b": None})
    assert slots.take("a")
    assert not slots.take("b")
    slots.release("a")
    assert slots.take("b")


def test_no_handlers_at_all_is_no_error() -> None:
    assert Slots(4, {}).free == 4


def test_oversubscription_reserves_slot_per_handler() -> None:
    slots = Slots(16, {"slow": 16, "quick": 16, "rare": None})
    assert sum(slots.take("slow") for _ in range(20)) == 14
    assert slots.take("rare")
    assert slots.take("quick")
    assert not slots.has_room("quick")
    slots.release("slow")
    assert slots.take("slow"), "nobody else is without one"


def test_at_most_quarter_of_slots_is_reserved() -> None:
    slots = Slots(8, {"busy": 8} | {f"idle{number}": None for number in range(20)})
    assert sum(slots.take("busy") for _ in range(20)) == 6


def test_quick_handlers_share_separate_limit() -> None:
    slots = Slots(6, {"a": None, "b": None, "c": None}, attempts_max=10)
    ahead = {"a": 5, "b": 20, "c": 0}
    assert [sum(slots.take(name, ahead[name]) for _ in range(20)) for name in "abc"] == [7, 5, 2]
    for _ in range(7):
        slots.release("a")
    assert sum(slots.take("a") for _ in range(20)) == 2
    assert sum(slots.take("b", 20) for _ in range(20)) == 5
