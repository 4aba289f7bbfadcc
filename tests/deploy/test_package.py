"""The Debian package under systemd, with its units as they are shipped. Each test has a new machine."""

import re
from collections.abc import Iterator

import pytest
from machine import SYSTEMD, Machine, said, sealed
from manual import Section, replaced
from traffic import Target, ask, await_status, trickle

QUICKSTART = Section("docs/quickstart.md", "1. Start one region")
SEVERAL = Section("docs/operating/deploy.md", "Several daemons in a region")
BACKUPS = Section("docs/operating/recover.md", "With the Debian package")
MEMBER, REPLICA = Target("127.0.0.1", key="customer"), Target("127.0.0.1", 8090, key="customer")
SPLIT = "  - { name: split, domain: api, match: [{ key: share }], limit: { quota: 1000, per: year }, mode: split }\n"


def await_boot(machine: Machine) -> None:
    machine.until(
        "case $(systemctl is-system-running) in running | degraded) ;; *) systemctl list-jobs; exit 1 ;; esac"
    )


def reboot(machine: Machine) -> None:
    machine.shut_down()
    machine.boot()
    await_boot(machine)


def await_ready(machine: Machine, unit: str = "quorate") -> None:
    machine.until(f"systemctl show --value --property StatusText {unit} | grep -x ready")


def main_pid(machine: Machine, unit: str = "quorate") -> str:
    return machine.run(f"systemctl show --value --property MainPID {unit}")


def install(machine: Machine, release: str) -> None:
    """As the quickstart does, and without a terminal."""
    machine.run(replaced(QUICKSTART.code("apt install"), "./target/debian", f"/opt/releases/{release}"))


def start(machine: Machine, release: str = "new") -> None:
    """The quickstart's region, with a `split` quota too."""
    install(machine, release)
    assert machine.attempt("systemctl is-active quorate quorate-backup.timer").stdout.split() == [b"inactive"] * 2
    region, policies = QUICKSTART.blocks("yaml")
    region = replaced(region, "data_dir: data", QUICKSTART.code("data_dir: /"))
    machine.write("/etc/quorate/region.yaml", replaced(region, '6379" }', '6379", timeout: 2s }'))
    machine.write("/etc/quorate/policies.yaml", policies + SPLIT)
    machine.run(QUICKSTART.code("systemctl enable"))
    await_ready(machine)
    for customer in ("acme", "t1", "t2", "t3", "t4"):
        machine.run(f"quorate customers set {customer} --plan pro")


def add_replica(machine: Machine) -> None:
    machine.write("/etc/quorate/replica-1.env", "\n".join(re.findall(r"QUORATE_LISTEN\S+", SEVERAL.text)) + "\n")
    machine.run(SEVERAL.code("systemctl enable"))
    await_ready(machine, "quorate-replica@1")


@pytest.fixture
def machine() -> Iterator[Machine]:
    with sealed("package", SYSTEMD) as machine:
        await_boot(machine)
        yield machine
        print(said(machine.attempt("journalctl --no-pager --lines 60 --unit 'quorate*'")))


def test_the_hardened_units_serve_reload_and_survive_a_crash(machine: Machine) -> None:
    start(machine)
    add_replica(machine)
    for unit in ("quorate", "quorate-replica@1"):
        process = f"/proc/{main_pid(machine, unit)}"
        status = machine.run(f"cat {process}/status")
        assert all(line in status for line in ("NoNewPrivs:\t1", "Seccomp:\t2", f"CapBnd:\t{0:016}")), status
        # In a container, systemd goes on without the namespaces that it cannot make.
        for kind in ("ipc", "mnt", "user", "uts"):
            machine.run(f'[ "$(readlink {process}/ns/{kind})" != "$(readlink /proc/1/ns/{kind})" ]')
        assert machine.run(f"findmnt --task {process[6:]} --noheadings --output VFS-OPTIONS /").startswith("ro")
    assert "\nprocess_start_time_seconds" in machine.run("curl -sf localhost:8083/metrics")

    pid = main_pid(machine)
    with trickle(machine, "package: reload", MEMBER, REPLICA):
        machine.run("systemctl reload quorate quorate-replica@1")
        machine.until("journalctl --unit quorate --grep 'reloaded the log filter'")
    assert main_pid(machine) == pid
    with trickle(machine, "package: a replica beside a crash of the member", REPLICA):
        machine.run(f"kill -KILL {pid}")
        machine.until(f"systemctl show --value --property MainPID quorate | grep -vxE '0|{pid}'")
        await_ready(machine)


def test_a_split_quota_goes_on_from_its_account_after_a_crash_and_a_new_redis(machine: Machine) -> None:
    start(machine)
    share, pid = Target("127.0.0.1", key="share"), main_pid(machine)
    for _ in range(50):
        await_status(machine, share, "a")
    machine.run(f"kill -KILL {pid}")
    machine.until(f"systemctl show --value --property MainPID quorate | grep -vxE '0|{pid}'")
    await_ready(machine)
    machine.run("redis-cli config set save '' && systemctl restart redis-server")
    assert machine.run("ls /var/lib/redis") == "", "Redis has lost its data"
    await_status(machine, share, "a")
    assert ask(machine, share, "a", 900) == "200"
    assert ask(machine, share, "a", 51).startswith("429")


def test_a_host_boots_with_its_redis_and_without(machine: Machine) -> None:
    start(machine)
    add_replica(machine)
    reboot(machine)
    for target in (MEMBER, REPLICA):
        await_status(machine, target, "acme", 5000)

    machine.run("systemctl disable redis-server")
    reboot(machine)
    machine.run("systemctl is-active multi-user.target")
    for unit in ("quorate", "quorate-replica@1"):
        assert "not ready: " in machine.run(f"systemctl status {unit}")
    pid = main_pid(machine)
    machine.run("systemctl start redis-server")
    for target in (MEMBER, REPLICA):
        await_status(machine, target, "acme", 5000)
    await_ready(machine)
    assert main_pid(machine) == pid


def test_the_last_release_is_upgraded_without_a_question_and_purged(machine: Machine) -> None:
    start(machine, "old")
    add_replica(machine)
    await_status(machine, MEMBER, "acme", 600_000)
    files = machine.run("cat /etc/quorate/*.yaml")
    pids = {unit: main_pid(machine, unit) for unit in ("quorate", "quorate-replica@1")}
    install(machine, "new")
    for unit, pid in pids.items():
        machine.until(f"systemctl show --value --property MainPID {unit} | grep -vxE '0|{pid}'")
        await_ready(machine, unit)
        machine.run(f"cmp /proc/{main_pid(machine, unit)}/exe /usr/bin/quorate")
    machine.run("quorate upgrade finish")
    assert machine.run("cat /etc/quorate/*.yaml") == files
    assert ask(machine, REPLICA, "acme", 600_000).startswith("429")
    await_status(machine, REPLICA, "acme", 300_000)

    # A later release has other examples.
    machine.run("""dpkg-deb --raw-extract /opt/releases/new/*.deb /root/later
        find /root/later -name region.yaml -o -name policies.yaml | xargs sed -i '1i # Later.'
        sed -i 's/^Version: .*/&+later/' /root/later/DEBIAN/control
        dpkg-deb -Znone --build /root/later /root/later.deb && dpkg --install /root/later.deb""")
    assert machine.run("cat /etc/quorate/*.yaml") == files
    await_ready(machine)

    machine.until(BACKUPS.script(0))
    machine.run("apt-get purge --yes quorate")
    left = machine.run("find /etc /var/lib /var/backups /usr/lib/systemd /usr/share -iname '*quorate*' -prune")
    assert left == "/var/backups/quorate" and machine.run("stat -c %U /var/backups/quorate/*.save") == "root"
    assert machine.run("find /var/backups/quorate/data-* -type f -size +0 -user root"), "the data folder is kept"
    assert machine.attempt("pgrep -x quorate || getent passwd quorate").returncode != 0


def test_an_upgrade_restarts_daemons_in_turn_so_that_envoy_fails_no_request(machine: Machine) -> None:
    start(machine, "old")
    machine.run(f"echo '{SEVERAL.code('drain_wait')}' >> /etc/quorate/region.yaml && systemctl restart quorate")
    add_replica(machine)
    # Envoy keeps the example of the installed release. The replica answers it on a socket, as the page has it.
    example = machine.run("cat /usr/share/doc/quorate/examples/envoy.yaml")
    envoy = replaced(example, "descriptor_key: tenant", "descriptor_key: customer")
    member = next(line for line in envoy.splitlines() if "&local" in line)
    replica = member.split("&local")[0] + "{ pipe: { path: /run/quorate-1/grpc } } }"
    machine.write("envoy.yaml", replaced(envoy, member, f"{member}\n{replica}"))
    machine.run("""systemd-run --unit envoy /opt/parts/envoy -c /src/envoy.yaml --concurrency 1 --disable-hot-restart \\
        --config-yaml "$(cat deploy/compose/service.yaml)" """)
    pid = main_pid(machine)
    with trickle(machine, "package: upgrade behind Envoy", Target("127.0.0.1", 10000, is_envoy=True)):
        install(machine, "new")
        machine.until(f"systemctl show --value --property MainPID quorate | grep -vxE '0|{pid}'")
        await_ready(machine)


def test_the_timer_keeps_the_last_snapshots_and_the_newest_is_restored(machine: Machine) -> None:
    start(machine)
    machine.run("""openssl rand -hex 32 > /etc/quorate/tls/admin-token
        echo 'admin_token_file: tls/admin-token' >> /etc/quorate/region.yaml && systemctl restart quorate""")
    await_ready(machine)
    assert machine.attempt("systemctl start quorate-backup").returncode != 0, "a backup without the token fails aloud"
    machine.write("/etc/quorate/backup.env", "KEEP=2\nQUORATE_TOKEN_FILE=/etc/quorate/tls/admin-token\n")
    machine.run(BACKUPS.script(0))
    first = machine.run("ls /var/backups/quorate/*")
    customers = "quorate customers --token-file /etc/quorate/tls/admin-token"
    machine.run(f"{customers} set later --plan pro")
    machine.run("""mkdir /etc/systemd/system/quorate-backup.timer.d && cd "$_"
        printf '[Timer]\\nOnCalendar=*:*:0/3\\nRandomizedDelaySec=0\\nAccuracySec=1ms\\n' > often.conf
        systemctl daemon-reload && systemctl restart quorate-backup.timer""")
    machine.until(f"[ ! -e {first} ]")
    machine.run("systemctl stop quorate-backup.timer")
    machine.until("[ $(systemctl is-active quorate-backup) = inactive ]")
    assert len(machine.run("ls /var/backups/quorate").split()) == 2

    machine.run(BACKUPS.script(1))
    await_ready(machine)
    assert "later" in machine.run(f"{customers} list --plan pro")
