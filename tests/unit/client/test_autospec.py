"""A mock that `unittest.mock` derives from a public class or function takes the calls that the real one takes."""

import inspect
from unittest.mock import Mock, create_autospec, patch

import pytest

import garbagetruck
from garbagetruck import AsyncTemporary, Session, SyncSession, SyncTruck, Temporary, Truck, client

PARTS = ("sessions", "resources", "cleanups", "namespaces", "snapshots", "access")
PUBLIC = {name: getattr(client, name) for name in client.__all__}
CLASSES = [name for name, each in PUBLIC.items() if inspect.isclass(each) and not issubclass(each, Exception | str)]
FUNCTIONS = [name for name, each in PUBLIC.items() if inspect.isroutine(each)]


def call_with_each_argument(mock, real, *, skipped=0):
    """Call the mock with the arguments that the real function requires, and then with all that it takes."""
    parameters = [*inspect.signature(real).parameters.values()][skipped:]
    named = [each for each in parameters if each.kind in {each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY}]
    by_position = [each.name for each in parameters if each.kind is each.POSITIONAL_ONLY]
    for chosen in ([each for each in named if each.default is each.empty], named):
        result = mock(*by_position, **{each.name: 1 for each in chosen})
        assert inspect.iscoroutine(result) == inspect.iscoroutinefunction(real), real
        if inspect.iscoroutine(result):
            result.close()


def methods_of(kind):
    return {name: each for name, each in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}


@pytest.mark.parametrize("name", CLASSES)
def test_mock_of_a_class_takes_valid_calls(name):
    methods = methods_of(PUBLIC[name])
    mock = create_autospec(PUBLIC[name], instance=True) if methods else None
    for method, real in methods.items():
        is_static = isinstance(inspect.getattr_static(PUBLIC[name], method), staticmethod)
        call_with_each_argument(getattr(mock, method), real, skipped=0 if is_static else 1)


@pytest.mark.parametrize("name", FUNCTIONS)
def test_mock_of_a_function_takes_valid_calls(name):
    call_with_each_argument(create_autospec(PUBLIC[name]), PUBLIC[name])


@pytest.mark.parametrize("connect", [garbagetruck.connect, garbagetruck.connect_sync])
def test_mock_of_a_truck_has_its_groups_of_calls(connect):
    real = connect("127.0.0.1:1")
    mock = create_autospec(type(real), instance=True)
    for part in PARTS:
        for method in methods_of(type(getattr(real, part))):
            call_with_each_argument(getattr(getattr(mock, part), method), getattr(getattr(real, part), method))
    with pytest.raises(TypeError):
        mock.resources.get()


@pytest.mark.parametrize(
    "make",
    [
        lambda: create_autospec(SyncTruck, instance=True),
        lambda: create_autospec(SyncTruck, spec_set=True).return_value,
        lambda: create_autospec(garbagetruck.connect_sync("127.0.0.1:1")),
    ],
    ids=["instance", "class", "object"],
)
def test_mock_of_the_synchronous_truck_checks_calls(make):
    truck = make()
    truck.acquire("a", ttl="1m")
    truck.acquire.assert_called_once_with(resource="a", ttl="1m")
    truck.resources.get("a")
    with truck, truck.session(ttl=3) as session, session.lease("a"), truck.temp_file(suffix=".jpg"):
        truck.status()
    with pytest.raises(TypeError):
        truck.acquire()


def test_synchronous_method_does_not_look_asynchronous():
    """`Mock(spec=...)` looks behind `__wrapped__`."""
    assert not inspect.iscoroutinefunction(inspect.unwrap(SyncTruck.acquire))
    assert not inspect.iscoroutine(Mock(spec=SyncTruck).acquire("a"))
    assert "self" not in inspect.signature(garbagetruck.connect_sync("127.0.0.1:1").acquire).parameters


def test_single_method_can_be_patched():
    truck = garbagetruck.connect_sync("127.0.0.1:1")
    with patch.object(SyncTruck, "acquire", autospec=True) as acquire:
        truck.acquire("a")
    acquire.assert_called_once_with(truck, "a")


async def test_mocks_are_context_managers():
    with create_autospec(SyncSession, instance=True).lease("a"), create_autospec(Temporary, instance=True):
        pass
    for kind in (Truck, Session, Temporary):
        async with create_autospec(kind, instance=True):
            pass


@pytest.mark.parametrize("kind", [Temporary, AsyncTemporary])
def test_mock_of_a_block_has_its_attributes(kind):
    block = create_autospec(kind, instance=True)
    assert all(hasattr(block, name) for name in ("path", "bucket", "key", "lease"))
