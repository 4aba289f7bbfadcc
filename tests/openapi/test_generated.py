"""Clients that openapi-generator makes from the documents, with amounts above 32 bits."""

import os
import shutil
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

import pytest
from test_openapi import HERE, cluster

DOCUMENTS = HERE.parents[1] / "docs/reference/openapi"


def generate(language: str, name: str, folder: Path) -> None:
    jar = files("openapi_generator_cli") / "openapi-generator.jar"
    command = ["java", "-XX:TieredStopAtLevel=1", "-jar", str(jar), "generate", "-g", language, "-o", folder]
    options = ["-i", DOCUMENTS / f"{name}.json", "-p", f"packageName={name},withGoMod=false"]
    subprocess.run(command + options, check=True, stdout=subprocess.DEVNULL, timeout=600)


@pytest.mark.parametrize(("language", "command"), [("go", ["go", "run", "."]), ("python", [sys.executable, "main.py"])])
def test_a_generated_client_checks_acquires_and_settles(language: str, command: list[str], tmp_path: Path) -> None:
    if not shutil.which("java") or not shutil.which(command[0]):
        pytest.skip(f"needs Java and {language}")
    shutil.copytree(HERE / "generated", tmp_path, dirs_exist_ok=True)
    (tmp_path / "go.mod").write_text("module generated\ngo 1.19\n")
    for name in ("decisions", "admin"):
        generate(language, name, tmp_path / name if language == "go" else tmp_path)
    with cluster(tmp_path, regions=1) as urls:
        environment = os.environ | {"GOPROXY": "off"}
        output = subprocess.check_output([*command, *urls.values()], cwd=tmp_path, env=environment, timeout=600)
    assert output == b"90000000000 11000000000\n"
