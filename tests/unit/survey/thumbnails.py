"""Some photos, and the ways in which applications name their thumbnails."""

from pathlib import PurePosixPath

WORDS = ["amber", "birch", "cedar", "delta", "ember", "fjord", "grove", "heath", "inlet", "jetty", "knoll", "larch"]
USED = [f"photos/2026/0{1 + number % 2}/{word}.jpg" for number, word in enumerate(WORDS)]
GONE = ["photos/2026/01/marsh.jpg", "photos/2026/02/north.jpg"]
PATTERNS = [
    "{path}.100x100_q85.jpg",
    "{path}.webp",
    "{folder}/{stem}-150x150.jpg",
    "{folder}/{stem}.xmp",
    "{folder}/thumb_{name}",
    "{folder}/o'clock_{name}",
    "{folder}/thumbs-150/{name}",
    "cache/small/{month}/{stem}.png",
    "thumbs/{month}/{stem}.webp",
    "variants/{path}/840x560.webp",
]


def derive(pattern, paths):
    return [
        pattern.format(path=each, folder=each.parent, name=each.name, stem=each.stem, month="/".join(each.parts[1:3]))
        for each in map(PurePosixPath, paths)
    ]
