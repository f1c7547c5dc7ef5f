"""A preview counts only the files that the handover would make orphans of."""

from garbagetruck.base.references import Outlook


async def test_only_files_that_would_go_are_counted(stage, rows, photos):
    names = ["free", "kept", "held", "visited", "my pic", "your pic"]
    (photos / "folder").mkdir(parents=True)
    for name in names:
        (photos / name).touch()
    stage.use(("file", {"path": str(photos / "kept")}), resource="kept", keep=True)
    stage.orphan(photos / "held")
    stage.driver.one(stage.driver.holding("held"))
    stage.orphan(photos / "visited")
    stage.visit(stage.find("visited").cleanup, has_hold=True)
    rows.rows.add("photos/my+pic")
    rows.due = [f"photos/{each}" for each in [*names, "folder", "absent"]]
    rows.awaiting_approval = ["photos/free", "photos/kept", "photos/held"]

    outlook = await stage.references.look_ahead("app", "photos", 0)

    assert outlook == Outlook(files=2, awaiting_approval=1, paths=("free", "your pic"))
