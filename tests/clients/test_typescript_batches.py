"""The TypeScript client merges the calls that are made together."""

import os
import subprocess

from servers import NODE_APPS
from support import DEAD_URL, Regions


def test_calls_that_are_made_together(regions: Regions) -> None:
    environment = os.environ | {"QUORATE_URL": regions.urls[0], "SECOND_URL": regions.urls[1], "DEAD_URL": DEAD_URL}
    subprocess.run(["node", "--test", NODE_APPS / "batches.test.js"], env=environment, check=True, timeout=600)
