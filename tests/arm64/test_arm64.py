"""The files of a release for arm64, made on x86-64 and run under qemu-user."""

import json
import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest
from processes import HTTP, eventually, free_ports, running
from releases import VERSION, built, run

CROSS_LIBRARIES = Path("/usr/aarch64-linux-gnu")
PACKAGE = f"quorate_{VERSION}-1_arm64.deb"
IMAGE = f"quorate-{VERSION}-multiarch.oci.tar"


def qemu(root: Path = CROSS_LIBRARIES) -> list[object]:
    """ARMv8.0, as in a Raspberry Pi 4: a later instruction ends the program."""
    return ["qemu-aarch64", "-cpu", "cortex-a72", "-L", root]


def pull(image: Path, architecture: str, folder: Path) -> Path:
    """Unpacks what a machine of that architecture gets from the image, and returns its root."""
    run("skopeo", "--override-arch", architecture, "copy", "--quiet", f"oci-archive:{image}", f"dir:{folder}/image")
    manifest = json.loads((folder / "image/manifest.json").read_text())
    config, *layers = (
        folder / "image" / part["digest"].removeprefix("sha256:") for part in [manifest["config"], *manifest["layers"]]
    )
    assert json.loads(config.read_text())["architecture"] == architecture
    (folder / "root").mkdir()
    for layer in layers:
        run("tar", "-xpf", layer, "-C", folder / "root")
    return folder / "root"


def install(kind: str, release: Path, folder: Path) -> list[object]:
    """The command that runs the daemon from one of the files."""
    if kind == "image":
        root = pull(release / IMAGE, "arm64", folder)
        return [*qemu(root), root / "usr/local/bin/quorate"]
    if kind == "package":
        run("dpkg-deb", "-x", release / PACKAGE, folder)
        return [*qemu(), folder / "usr/bin/quorate"]
    run("tar", "-xf", release / f"quorate-{VERSION}-linux-aarch64.tar.gz", "-C", folder)
    return [*qemu(), folder / f"quorate-{VERSION}-linux-aarch64/quorate"]


@pytest.mark.parametrize("kind", ["archive", "package", "image"])
def test_a_visitor_gets_five_requests_and_then_429(release: Path, kind: str, tmp_path: Path) -> None:
    base = free_ports(30)

    def ask(ip: str) -> int:
        """As the README's application asks."""
        body = {"domain": "site", "attributes": {"ip": ip}}
        return HTTP.post(f"http://127.0.0.1:{base}/v1/check", json=body).status_code

    with running([*install(kind, release, tmp_path), "dev", "--base-port", base, "--data-dir", tmp_path / "data"]):
        eventually(lambda: all(HTTP.get(f"http://127.0.0.1:{base + at}/readyz").is_success for at in (3, 13, 23)), 120)
        # The emulator translates code when it first runs, so another visitor takes the slow first request.
        ask("192.0.2.1")
        # The next hour would bring a new quota.
        eventually(lambda: 5 < time.time() % 3600 < 3570, 60)
        assert [ask("192.0.2.2") for _ in range(6)] == [200] * 5 + [429]


def test_each_architecture_has_its_files_and_their_checksums(tiny: Path) -> None:
    names = ["linux-aarch64.tar.gz", "linux-x86_64.tar.gz", "aarch64.oci.tar", "x86_64.oci.tar"]
    wanted = {f"quorate-{VERSION}-{name}" for name in names}
    wanted |= {IMAGE, PACKAGE, PACKAGE.replace("arm64", "amd64"), f"quorate-chart-{VERSION}.tgz"}
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=tiny / "release")
    assert set(re.findall(r"(\S+): OK", checked)) == wanted
    assert {file.name for file in (tiny / "release").iterdir()} == wanted | {"SHA256SUMS"}
    # The quickstart installs every package in that folder.
    assert [file.name for file in (tiny / "target/debian").glob("*.deb")] == [PACKAGE.replace("arm64", "amd64")]


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_each_archive_has_the_quorate_chaos_of_its_machine(tiny: Path, machine: str, tmp_path: Path) -> None:
    run("tar", "-xf", tiny / f"release/quorate-{VERSION}-linux-{machine}.tar.gz", "-C", tmp_path)
    emulator = qemu() if machine == "aarch64" else []
    assert run(*emulator, *tmp_path.glob("*/quorate-chaos")) == f"{machine}\n"


def test_the_package_is_for_arm64_and_needs_the_glibc_of_its_binaries(release: Path, tmp_path: Path) -> None:
    run("dpkg-deb", "-x", release / PACKAGE, tmp_path)
    symbols = run("aarch64-linux-gnu-objdump", "--dynamic-syms", *tmp_path.glob("usr/bin/*"))
    minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", symbols)))
    assert run("dpkg-deb", "--field", release / PACKAGE, "Architecture", "Depends").splitlines() == [
        "Architecture: arm64",
        f"Depends: adduser, ca-certificates, libc6 (>= 2.{minor})",
    ]
    assert "serve" in (tmp_path / "usr/share/bash-completion/completions/quorate").read_text()
    assert (tmp_path / "usr/share/man/man1/quorate-serve.1.gz").is_file()


def test_both_packages_have_the_same_files_and_scripts(release: Path) -> None:
    def contents(package: str) -> tuple[set[tuple[str, ...]], list[str]]:
        listing = run("dpkg-deb", "--contents", release / package).replace("root/root", "0/0")
        rows = [line.split() for line in listing.splitlines()]
        # The tiny daemon has only one manual page.
        files = {(row[0], row[1], row[5]) for row in rows if row[5] != "./" and "/man1/quorate-" not in row[5]}
        return files, [run("dpkg-deb", "--info", release / package, name) for name in ("postinst", "prerm", "postrm")]

    assert contents(PACKAGE) == contents(PACKAGE.replace("arm64", "amd64"))


def test_the_image_holds_every_library_for_any_user(release: Path, tmp_path: Path) -> None:
    root = pull(release / IMAGE, "arm64", tmp_path)
    # qemu would take a missing file from this machine.
    loaded = run(*qemu(root), "-E", "LD_TRACE_LOADED_OBJECTS=1", root / "usr/local/bin/quorate")
    libraries = re.findall(r"/(\S+) \(0x", loaded)
    assert len(libraries) > 2 and "not found" not in loaded, loaded
    assert [name for name in libraries if not (root / name).is_file()] == []
    assert [path for path in root.rglob("*") if not path.lstat().st_mode & 0o004] in ([], [root / "var/lib/quorate"])


def test_the_image_gives_x86_64_its_own_daemon(tiny: Path, tmp_path: Path) -> None:
    root = pull(tiny / "release" / IMAGE, "amd64", tmp_path)
    assert run(root / "usr/local/bin/quorate", "--version") == f"quorate {VERSION}\n"


def test_the_images_libraries_can_come_from_another_system(tiny: Path, tmp_path: Path) -> None:
    libraries = tmp_path / "system/usr/lib/aarch64-linux-gnu"
    libraries.mkdir(parents=True)
    for name in ("ld-linux-aarch64.so.1", "libc.so.6", "libm.so.6", "libgcc_s.so.1"):
        shutil.copy(CROSS_LIBRARIES / "lib" / name, libraries)
    with (libraries / "libc.so.6").open("ab") as file:
        file.write(b"patched")
    run("env", f"QEMU_LD_PREFIX={tmp_path}/system", "deploy/release", "--arch=arm64", tmp_path / "release", cwd=tiny)
    (image,) = (tmp_path / "release").glob("*.oci.tar")
    assert (pull(image, "arm64", tmp_path) / "lib/aarch64-linux-gnu/libc.so.6").read_bytes().endswith(b"patched")


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("deploy/release --arch riscv $out", "--arch takes amd64, arm64 or all"),
        ("deploy/release --arch amd64 --arch arm64 $out", "write --arch all"),
        ("deploy/release --arch all $out $arm", "leave out --arch"),
        ("deploy/release $out $arm $arm", "both for arm64; name one of them"),
        ("deploy/release $out deploy/release", "not a Linux program for amd64 or arm64"),
        ("cp $arm $tmp; cp /bin/true $tmp/quorate-chaos; deploy/release $out $tmp/quorate", "for the same target"),
        ("deploy/debian/build $arm /bin/true", "is for amd64, but the daemon is for arm64"),
        ("QEMU_SET_ENV=PRETENDED_VERSION=0.0.1 deploy/release $out $arm target/dist/quorate", "from one commit"),
        ("QEMU_LD_PREFIX=$tmp deploy/release $out $arm", "correct QEMU_LD_PREFIX"),
        ("RUSTC=true deploy/release --arch all $out", "rustup target add aarch64-unknown-linux-gnu"),
    ],
)
def test_a_mistake_is_refused_with_advice(tiny: Path, command: str, advice: str, tmp_path: Path) -> None:
    names = {"out": f"{tmp_path}/out", "tmp": str(tmp_path), "arm": str(built(tiny, "aarch64", "dist/quorate"))}
    done = subprocess.run(["sh", "-ec", command], cwd=tiny, env=os.environ | names, capture_output=True, text=True)
    assert done.returncode == 2 and advice in done.stderr, done.stderr
    assert not (tmp_path / "out").exists()
