"""The files of the scenario `survey`. A file's path and its fate follow from its number.

They are named as real uploads are. Short names recur in other folders, but no path and no long name does.
"""

import hashlib
import os
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path

FILES_PER_DAY = 200
"""Each day has a folder."""
ORPHAN_EVERY = 10
"""One file of so many has lost its row."""
FIRST_DAY = datetime(2012, 1, 1, tzinfo=UTC)
WORDS = (
    "annual",
    "report",
    "invoice",
    "summer",
    "team",
    "photo",
    "final",
    "draft",
    "logo",
    "banner",
    "product",
    "manual",
    "price",
    "list",
    "meeting",
    "notes",
    "contract",
    "signed",
    "cover",
    "header",
    "kitchen",
    "garden",
    "portrait",
)
FOREIGN_WORDS = (
    "Übersicht",
    "Größe",
    "résumé",
    "café",
    "año",
    "São",
    "zdjęcie",
    "Отчёт",
    "договор",
    "写真",
    "見積書",
    "사진",
)


def make_path(number: int) -> str:
    digest = hashlib.sha256(str(number).encode()).digest()
    time = find_upload_time(number)
    words = [WORDS[each % len(WORDS)] for each in digest[1:4]]
    suffix = digest[-4:].hex()[:7]  # Django adds seven characters to a name that is taken
    match digest[0] % 8:
        case 0:
            name = f"IMG_{number % 9_973:04}.JPG"
        case 1:
            name = f"PXL_{time:%Y%m%d_%H%M%S}{digest[1]:03}.jpg"
        case 2:
            name = f"Screenshot {time:%Y-%m-%d at %H.%M.%S}.png"
        case 3:
            name = f"{digest[4:24].hex()}.webp"
        case 4:
            name = f"{uuid.UUID(bytes=digest[4:20], version=4)}.jpeg"
        case 5:
            name = f"{words[0]}-{number % FILES_PER_DAY}.png"
        case 6:
            name = f"{'_'.join(words)}_{suffix}.pdf"
        case _:
            name = f"{FOREIGN_WORDS[digest[4] % len(FOREIGN_WORDS)]} {words[0]} {words[1]}_{suffix}.docx"
    return f"uploads/{time:%Y/%m/%d}/{name}"


def find_upload_time(number: int) -> datetime:
    return FIRST_DAY + timedelta(days=1) * number / FILES_PER_DAY


def has_row(number: int) -> bool:
    return number % ORPHAN_EVERY != 0


def list_orphans(files: int) -> range:
    return range(0, files, ORPHAN_EVERY)


def create_files(folder: Path, files: int) -> None:
    """Create that many empty files. They were modified long ago, because the rival skips young ones."""
    for number in range(files):
        path = f"{folder}/{make_path(number)}"  # a `Path` would take as long as creating the file
        if number % FILES_PER_DAY == 0:
            Path(path).parent.mkdir(parents=True)
        descriptor = os.open(path, os.O_CREAT | os.O_EXCL, 0o644)
        os.utime(descriptor, (FIRST_DAY.timestamp() + number,) * 2)
        os.close(descriptor)
