"""The TypeScript client's connections on Node.js, against servers that misbehave."""

import os
import subprocess
from pathlib import Path

from servers import NODE_APPS
from support import DEAD_URL, HERE


def test_connections(tmp_path: Path) -> None:
    environment = os.environ | {"DEAD_URL": DEAD_URL, "NODE_EXTRA_CA_CERTS": str(tmp_path / "trusted/a/ca.crt")}
    for name in "trusted", "foreign":
        subprocess.run([HERE.parents[1] / "deploy/certificates.sh", tmp_path / name, "a:localhost"], check=True)
        environment[f"{name.upper()}_KEYS"] = str(tmp_path / name / "a")
    subprocess.run(["node", "--test", NODE_APPS / "connections.test.js"], env=environment, check=True, timeout=600)
