"""An upload with a ticket takes five calls in both clients, and loses nothing by that."""

import subprocess

import pytest

from tests.end_to_end.apps import refuses
from tests.end_to_end.outages.support import calls
from tests.integration.temporary.support import goes, holders, sent
from tests.programs import program
from tests.support.waiting import until

TICKET = "garbagetruck/ticket"


def test_upload_takes_five_calls(app, proxy):
    def upload():
        proxy.asked.clear()
        with app.temp_file(grace=0) as file:
            ticket = file.hand_over("1h")
        with app.use(ticket, grace=0) as received:
            assert received.path == file.path
            received.end_ticket()
        goes(file)
        return calls(proxy)

    # The first upload opens a session, and on a busy machine a block may not end at once.
    until(lambda: upload() == ["Acquire", "HandOver", "Release", "Acquire", "Release"])


def test_ticket_ends_although_its_block_goes_on(app, admin):
    ticket, path = sent(admin)
    with app.use(ticket, grace=0) as received:
        received.end_ticket()
        until(lambda: holders(admin, path) == [received.lease.holder])
    goes(path)


def test_i1_ticket_stays_without_end_ticket(app, admin):
    ticket, path = sent(admin)
    app.use(ticket, grace=0).leave()
    assert holders(admin, path) == [TICKET]


def test_i15_ticket_ends_although_the_release_is_lost(app, proxy, admin):
    ticket, path = sent(admin)
    with app.use(ticket, grace=0, ttl=3) as received:
        proxy.fault = "no_request"
        received.end_ticket()
    assert proxy.struck
    assert TICKET in holders(admin, path)
    proxy.fault = ""
    goes(path)


@pytest.mark.parametrize("fault", ["", "lost_answer"])
def test_ticket_of_a_kept_file_is_looked_up(app, proxy, admin, fault):
    with admin.temp_file() as file:
        ticket = file.hand_over("1h")
        file.keep()
    proxy.fault = fault
    with app.use(ticket) as received:
        assert (received.path, received.lease) == (file.path, None)
    assert "FindOwner" in calls(proxy)


def test_i15_removed_file_is_gone_and_keeps_no_lease(app, admin):
    ticket, path = sent(admin)
    path.unlink()
    refuses("GONE .*was removed", app.use, ticket, ttl=3)
    until(lambda: holders(admin, path) == [TICKET])


ENDS_WITHIN_THE_BLOCK = {
    "exit": "import garbagetruck; block = garbagetruck.use(TICKET).__enter__(); block.end_ticket()",
    "close": """
import garbagetruck
with garbagetruck.connect_sync() as truck:
    block = truck.use(TICKET).__enter__()
    block.end_ticket()
""",
}


@pytest.mark.parametrize("how", ENDS_WITHIN_THE_BLOCK)
def test_i15_ticket_ends_although_its_block_is_never_left(python, admin, how):
    ticket, path = sent(admin)
    python(ENDS_WITHIN_THE_BLOCK[how].replace("TICKET", repr(ticket)))
    assert TICKET not in holders(admin, path)


@pytest.mark.parametrize("then", ["process.exit(0)", "await truck.close()"])
def test_i15_ticket_ends_although_node_stops_within_the_block(variables, admin, node_project, then):
    ticket, path = sent(admin)
    source = f"""
    const truck = await (await import("garbagetruck-cluster")).connect();
    await truck.use("{ticket}", async (file) => {{ await file.endTicket(); {then}; }}).catch(() => {{}});
    """
    subprocess.run([program("node"), "--input-type=module", "--eval", source], cwd=node_project, check=True)
    assert TICKET not in holders(admin, path)
