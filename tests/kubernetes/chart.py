"""Runs Helm and kubectl, and makes values as the README does."""

import json
import subprocess
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
CHART = ROOT / "deploy/kubernetes/chart"
REGIONS = ("us-east", "eu-west", "ap-south")
Json = dict[str, Any]


def run(*command: object, stdin: str | None = None) -> str:
    done = subprocess.run([str(word) for word in command], input=stdin, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def render(values: Json, *files: Path) -> dict[str, Json]:
    """The chart's objects, by `Kind/name`."""
    flags = [word for file in files for word in ("-f", file)]
    text = run("helm", "template", "quorate", CHART, *flags, "-f", "-", stdin=json.dumps(values))
    return {f"{item['kind']}/{item['metadata']['name']}": item for item in yaml.safe_load_all(text) if item}


def make_keys(folder: Path, hosts: dict[str, str]) -> dict[str, Path]:
    """Each name's file of values."""
    run(ROOT / "deploy/certificates.sh", folder, *(f"{name}:{host}" for name, host in hosts.items()))
    return {name: folder / name / "values.yaml" for name in hosts}


def readme_values(heading: str) -> Json:
    """The first YAML block under a heading of the README."""
    section = (CHART.parent / "README.md").read_text().split(f"## {heading}\n")[1]
    return yaml.safe_load(section.split("```yaml\n")[1].split("```")[0])
