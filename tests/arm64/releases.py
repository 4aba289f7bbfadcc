"""What the fixtures and the tests share."""

import subprocess
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
MANIFEST = (ROOT / "Cargo.toml").read_text()
VERSION = tomllib.loads(MANIFEST)["workspace"]["package"]["version"]


def run(*command: object, cwd: Path = ROOT) -> str:
    words = [str(word) for word in command]
    return subprocess.run(words, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


def built(workspace: Path, machine: str, file: str) -> Path:
    return workspace / "target" / ("" if machine == "x86_64" else f"{machine}-unknown-linux-gnu") / file
