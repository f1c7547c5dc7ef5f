"""The folders of `init` run as they are. `tests/deploy/test_production_page.py` has them installed on machines."""

from contextlib import closing

import pytest

from tests.deploy.holders import voters
from tests.deploy.stand_ins import Systemd
from tests.support.waiting import until

PROGRAM = "import garbagetruck\nwith garbagetruck.temp_dir() as work:\n    print(work.path)"


@pytest.mark.long
def test_first_machine_founds_and_another_joins(tmp_path):
    with closing(Systemd(tmp_path, database="")) as site:
        site.follow("Create the cluster", part=slice(1))
        made = site.type(f"set -a; . production/app.env; python -c '{PROGRAM}'").strip()
        assert [str(each) for each in site.uploads.glob("gt*")] == [made]

        site.type("garbagetruck init production --node n2.example.com")
        site.type("sh production/send --join n2.example.com")
        assert list(voters(site)) == [site.address("n1"), site.address("n2")]

        site.type("garbagetruck namespace set default --grace-min 1s")
        until(lambda: made.rpartition("/")[2] in site.type("garbagetruck trash list --root /srv/uploads"))
