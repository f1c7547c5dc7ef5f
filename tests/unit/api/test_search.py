"""The search of ListResources, through the Python client."""

import garbagetruck
from garbagetruck.client.records.leases import ResourceState
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.v1 import lease_pb2, resource_pb2


async def lease(api, name, holder="h", **labels):
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource=name, holder=holder, ttl_ms=60_000, labels=labels))


async def found(api, **filters):
    async with garbagetruck.connect(f"127.0.0.1:{api.port}") as truck:
        return [each.name async for each in truck.resources.list(**filters)]


async def test_matches_name_label_or_holder_ignoring_case(api):
    await lease(api, "uploads/Invoice-7.pdf", "Web-1", Team="billing")
    await lease(api, "uploads/Invoice-7.pdf", "thumbnailer")
    await lease(api, "Stra\xdfe/cafe\u0301", "web-2", team="maps")
    both = invoice, street = ["uploads/Invoice-7.pdf", "Stra\xdfe/cafe\u0301"]
    expected = {
        **dict.fromkeys(("VOICE", "ILL", "team=BILL", "bnail", ".p"), (invoice,)),
        **dict.fromkeys(("STRASSE", "CAF\xc9", "m=m"), (street,)),
        **dict.fromkeys(("EAM", "wEB-"), tuple(both)),
        **dict.fromkeys(("pdfteam", "billingweb", "u.l", "%"), ()),
    }
    assert {text: tuple(await found(api, search=text, page_size=1)) for text in expected} == expected
    assert await found(api, search="web", name_prefix="up") == [invoice]
    assert await found(api, search="web", labels={"team": "maps"}) == [street]
    assert await found(api, search="web", states=[ResourceState.ORPHANED]) == []


async def test_leases_count_toward_page_scan_limit(api, monkeypatch):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 3)
    for number in range(9):
        await lease(api, "shared", f"reader-{number}")
    for name in "abcd":
        await lease(api, name)
    request, listed = resource_pb2.ListResourcesRequest(search="reader-8", with_leases=True), []
    while request.page_token or not listed:
        listed.append(await api.resources.ListResources(request))
        request.page_token = listed[-1].next_page_token
    assert [(each.searched, len(each.resources)) for each in listed] == [(1, 1), (3, 0), (1, 0)]
    assert [each.holder for each in listed[0].resources[0].leases] == ["reader-8", "reader-0", "reader-1"]
