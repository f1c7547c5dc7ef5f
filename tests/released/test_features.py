"""A feature keeps the level that it was released at, or old and new nodes would apply an entry differently.

`python tests/released/test_features.py` prints the record for the code that runs it.
"""

import json
from pathlib import Path

from garbagetruck.cluster.machine.records.features import Features, Since

LEVELS = {name: each.level for name, each in vars(Features).items() if isinstance(each, Since)}


def test_i3_released_levels_have_the_features_of_their_release():
    records = [json.loads(each.read_text()) for each in Path(__file__).parent.glob("*/features.json")]
    assert records
    for released in records:
        # A feature that no rule of the machine asks for may go.
        today = {name: level for name, level in LEVELS.items() if name in released or level <= max(released.values())}
        assert today.items() <= released.items()


if __name__ == "__main__":
    print(json.dumps(LEVELS, indent=1))
