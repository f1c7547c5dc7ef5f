"""`use` calls a local file permanent only if it was there before the cluster said that nobody owns it."""

from types import SimpleNamespace

import pytest

from garbagetruck.client.connection.outage import Outage
from garbagetruck.client.errors import Gone
from garbagetruck.client.temporary.blocks import Existing
from garbagetruck.client.temporary.state import Terms
from garbagetruck.v1.temporary_pb2 import FindOwnerResponse


async def test_i15_a_file_that_is_made_after_the_answer_is_not_granted(tmp_path):
    file = tmp_path / "preview"

    async def find_owner(place, ticket):
        file.touch()  # its maker has taken a lease since the node looked
        return FindOwnerResponse(place=place)

    connection = SimpleNamespace(run=lambda work: work, is_open=True, outage=Outage())
    leasing = SimpleNamespace(find_owner=find_owner, blocks=set(), caller=SimpleNamespace(connection=connection))
    with pytest.raises(Gone):
        async with Existing(lambda _: leasing, Terms(None, 10, {}), file):
            pass
