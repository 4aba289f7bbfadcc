"""Two releases for both architectures: one of a tiny workspace, and one with the real daemon for arm64."""

import os
import re
import shutil
from pathlib import Path

import pytest
from releases import MANIFEST, VERSION, built, run

#: Answers what packaging asks of the daemon.
DAEMON = """fn main() {
    let words: Vec<String> = std::env::args().collect();
    if words[1] == "man" {
        std::fs::create_dir_all(&words[2]).unwrap();
        std::fs::write(format!("{}/quorate.1", words[2]), "").unwrap();
    }
    println!("quorate {}", std::env::var("PRETENDED_VERSION").unwrap_or(env!("CARGO_PKG_VERSION").into()));
}"""
CHAOS = 'fn main() { println!("{}", std::env::consts::ARCH) }'


def write_package(folder: Path, name: str, manifest: str, file: str, source: str) -> None:
    (folder / "src").mkdir(parents=True)
    (folder / "src" / file).write_text(source)
    head = f'[package]\nname = "{name}"\nversion = "{VERSION}"\nedition = "2024"\ndescription = "Tiny"\n'
    (folder / "Cargo.toml").write_text(head + manifest)


@pytest.fixture(scope="session")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A workspace that builds in seconds, with this checkout's packaging, after `deploy/release --arch all`."""
    folder = tmp_path_factory.mktemp("tiny")
    clients = ["clients/python/pyproject.toml", "clients/typescript/package.json"]
    run("cp", "-r", "--parents", "README.md", "CHANGELOG.md", "LICENSE", "config", "docs", "deploy", *clients, folder)
    (folder / "clients/build").symlink_to("/bin/true")
    manifest = '[workspace]\nmembers = ["chaos"]\n'
    manifest += '[profile.release]\nstrip = true\n[profile.dist]\ninherits = "release"\n'
    manifest += re.findall(r"^\[package\.metadata\.deb\]$.*?^\]$", MANIFEST, re.DOTALL | re.MULTILINE)[0]
    write_package(folder, "quorate", manifest, "main.rs", DAEMON)
    write_package(folder / "chaos", "quorate-chaos", "", "main.rs", CHAOS)
    run("cargo", "generate-lockfile", "--offline", cwd=folder)
    run("deploy/release", "--arch", "all", "release", cwd=folder)
    return folder


@pytest.fixture(scope="session")
def release(tiny: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Of the four binaries, only the daemon for arm64 is real. tests/packages has the real ones for x86-64."""
    folder = tmp_path_factory.mktemp("real")
    for machine in ("x86_64", "aarch64"):
        (folder / machine).mkdir()
        shutil.copy(built(tiny, machine, "release/quorate-chaos"), folder / machine)
    shutil.copy(built(tiny, "x86_64", "dist/quorate"), folder / "x86_64")
    run("aarch64-linux-gnu-strip", "-o", folder / "aarch64/quorate", os.environ["ARM64_BINARY"])
    # The unoptimised daemon is large. And the files must be usable by others, whatever the umask.
    quick = ["sh", "-c", 'umask 077 && DPKG_DEB_COMPRESSOR_LEVEL=0 exec "$@"', "-"]
    run(*quick, "deploy/release", folder / "release", *folder.glob("*/quorate"), cwd=tiny)
    return folder / "release"


@pytest.fixture(scope="session", autouse=True)
def own_folders() -> None:
    """The tiny workspace must not build into a shared `target`, and is no tag's release."""
    for name in ("CARGO_TARGET_DIR", "GITHUB_REF_TYPE", "QEMU_LD_PREFIX"):
        os.environ.pop(name, None)
