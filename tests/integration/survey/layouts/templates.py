"""The fields and filters of the templates, as in `{sha1:0..2}` or `{name:url|json}`."""

import base64
import html
import json
import re
import string
import unicodedata
import uuid
import zlib
from urllib.parse import quote, quote_plus

NOUNS = ["annual", "beach", "contract", "dinner", "family", "flyer", "invoice", "office", "poster", "sketch", "trip"]
HEX = "0123456789abcdef"
BASE36 = string.digits + string.ascii_lowercase
OWNERS = 8

FILTERS = {
    "base": lambda text: text.rpartition("/")[2],
    "base64": lambda text: base64.b64encode(text.encode()).decode(),
    "backslashes": lambda text: text.replace("/", "\\"),
    "bare": lambda text: text.replace("-", ""),
    "entities": lambda text: text.encode("ascii", "xmlcharrefreplace").decode(),
    "form": quote_plus,
    "html": html.escape,
    "json": json.dumps,
    "length": lambda text: str(len(text.encode())),
    "nfd": lambda text: unicodedata.normalize("NFD", text),
    "php": lambda text: json.dumps(text).replace("/", "\\/"),
    "slug": lambda text: re.sub(r"\W+", "_", text),
    "threes": lambda text: "/".join(re.findall("...", text)),
    "upper": str.upper,
    "url": quote,
    "whole_url": lambda text: quote(text, safe=""),
    "zlib": lambda text: zlib.compress(text.encode() * 9).decode(errors="surrogateescape"),
}


class _Formatter(string.Formatter):
    def format_field(self, value, format_spec):
        for step in filter(None, format_spec.split("|")):
            start, is_slice, end = step.partition("..")
            value = value[int(start or 0) : int(end) if end else None] if is_slice else FILTERS[step](value)
        return value


def fill_in(template, fields, files=()):
    match template:
        case dict():
            return {fill_in(key, fields, files): fill_in(each, fields, files) for key, each in template.items()}
        case list():
            return [fill_in(each, fields, files) for each in template]
        case _:
            return _Formatter().vformat(template, files, fields)


def draw_fields(random, count):
    """Yield the fields of each upload.

    `stem` and `name` are the uploader's, and often recur. `suffixed` and `counted` are the stem after a storage has
    made it unique, by a random suffix or by a counter.
    """
    owners = [_draw_uuid(random) for _ in range(OWNERS)]
    seen = {}
    for number in range(1, count + 1):
        stem, extension = _draw_stem(random), random.choice(["jpg", "jpg", "pdf", "png"])
        earlier = seen[stem] = seen.get(stem, -1) + 1
        yield {
            "id": str(number),
            "padded": f"{number:09}",
            "album": str(number // 20),
            "month": f"{1 + 12 * (number - 1) // count:02}",
            "stem": stem,
            "ext": extension,
            "name": f"{stem}.{extension}",
            "suffixed": f"{stem}_{_draw(random, string.ascii_letters + string.digits, 7)}" if earlier else stem,
            "counted": f"{stem}-{earlier}" if earlier else stem,
            "owner": random.choice(owners),
            "uuid": _draw_uuid(random),
            "uuid2": _draw_uuid(random),
            "sha1": _draw(random, HEX, 40),
            "sha256": _draw(random, HEX, 64),
            "key": _draw(random, BASE36, 28),
            "token": _draw(random, string.ascii_letters, 24),
            "digits": _draw(random, string.digits, 18),
        }


def _draw_stem(random):
    first, second = random.choices(NOUNS, k=2)
    shares = {
        f"IMG_{random.randint(1, 200):04}": 25,
        _draw_uuid(random): 22,
        f"{first} {second} ({random.randint(1, 3)})": 15,
        f"Zoë {first} {random.choice(['Straße', '東京', 'niño'])} {random.randint(0, 29)}": 10,
        "image": 10,
        str(random.randint(1, 11)): 8,
        f"{first} {random.randint(0, 99)}% & {second}?": 8,
        "images": 2,
    }
    return random.choices(list(shares), list(shares.values()))[0]


def _draw(random, letters, length):
    return "".join(random.choices(letters, k=length))


def _draw_uuid(random):
    return str(uuid.UUID(int=random.getrandbits(128), version=4))
