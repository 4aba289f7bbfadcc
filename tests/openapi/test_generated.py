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
NAMES = ("decisions", "admin")
GENERATOR = str(files("openapi_generator_cli") / "openapi-generator.jar")
ANNOTATIONS = "/usr/share/java/geronimo-annotation-1.3-spec.jar"
SHORT_RUN = "-XX:TieredStopAtLevel=1"

pytestmark = pytest.mark.skipif(not shutil.which("java"), reason="the generator needs Java")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return shutil.copytree(HERE / "generated", tmp_path, dirs_exist_ok=True)


def generate(language: str, name: str, folder: Path, options: str) -> None:
    command = ["java", SHORT_RUN, "-jar", GENERATOR, "generate", "-g", language, "-p", options]
    paths = ["-i", DOCUMENTS / f"{name}.json", "-o", folder]
    subprocess.run(command + paths, check=True, stdout=subprocess.DEVNULL, timeout=600)


def assert_is_billed(command: list[str], folder: Path) -> None:
    with cluster(folder, regions=1) as urls:
        output = subprocess.check_output([*command, *urls.values()], cwd=folder, timeout=600)
    assert output == b"90000000000 11000000000\n"


@pytest.mark.skipif(not shutil.which("go"), reason="needs Go")
def test_a_go_client_checks_acquires_and_settles(folder: Path) -> None:
    (folder / "go.mod").write_text("module generated\ngo 1.19\n")
    for name in NAMES:
        generate("go", name, folder / name, f"packageName={name},withGoMod=false")
    assert_is_billed(["env", "GOPROXY=off", "go", "run", "."], folder)


def test_a_python_client_checks_acquires_and_settles(folder: Path) -> None:
    for name in NAMES:
        generate("python", name, folder, f"packageName={name}")
    assert_is_billed([sys.executable, "main.py"], folder)


@pytest.mark.skipif(
    not shutil.which("javac") or not os.path.exists(ANNOTATIONS),
    reason="needs default-jdk-headless and libgeronimo-annotation-1.3-spec-java",
)
def test_a_java_client_checks_acquires_and_settles(folder: Path) -> None:
    for name in NAMES:
        packages = f"invokerPackage={name},apiPackage={name},modelPackage={name}"
        generate("java", name, folder, f"library=native,openApiNullable=false,{packages}")
    # With those options the clients need only annotations and Jackson, which the generator's jar holds.
    libraries = ["-cp", os.pathsep.join(["classes", GENERATOR, ANNOTATIONS])]
    javac = ["javac", f"-J{SHORT_RUN}", "-proc:none", "-encoding", "UTF-8", "-d", "classes", *libraries]
    subprocess.run([*javac, *folder.glob("src/main/**/*.java")], cwd=folder, check=True, timeout=600)
    subprocess.run([*javac, "-Xlint:all,-path,-classfile", "-Werror", "Main.java"], cwd=folder, check=True, timeout=600)
    assert_is_billed(["java", SHORT_RUN, "-enableassertions", *libraries, "Main"], folder)
