"""The README's first screen: its policy, its application and the 429."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import yaml
from processes import HTTP, eventually, free_ports, running

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)


def without_times(answers: list[str]) -> list[str]:
    return [re.sub(r'"retry_after": \d+', "", answer) for answer in answers]


def test_the_policy_is_one_of_the_examples() -> None:
    (policy,) = yaml.safe_load(blocks("yaml")[0])
    assert policy in yaml.safe_load((ROOT / "config/policies.yaml").read_text())["policies"]


def test_the_application_answers_until_the_429(tmp_path: Path) -> None:
    base = free_ports(31)
    (tmp_path / "app.py").write_text(blocks("python")[0].replace("8000", str(base)))
    _, start, requests, *answers = blocks("console")[1].replace("9000", str(base + 30)).splitlines()
    server = start.removeprefix("$ ").split(" & ")[0]
    with (
        running([os.environ["DAEMON_BINARY"], "dev", "--base-port", base]),
        running([sys.executable, "-m", *server.split()], cwd=tmp_path),
    ):
        eventually(lambda: HTTP.get(f"http://127.0.0.1:{base + 3}/readyz").is_success, 60)
        # Another client address has another bucket.
        wait = ["curl", "--silent", "--noproxy", "*", "--interface", "127.0.0.2", f"127.0.0.1:{base + 30}"]
        eventually(lambda: subprocess.run(wait).returncode == 0, 60)
        # The next hour would bring a new quota.
        eventually(lambda: 5 < time.time() % 3600 < 3570, 60)
        output = subprocess.check_output(["env", "no_proxy=*", "bash", "-c", requests.removeprefix("$ ")], text=True)
    assert without_times(output.splitlines()) == without_times(answers)
