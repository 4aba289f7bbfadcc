"""Real servers for the applications in `apps`, a region on Redis, and a caller that can hang up."""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import httpx
from processes import HTTP, eventually, free_ports, running
from support import HERE

NODE_APPS = Path(os.environ["NODE_APPS"])
NEXT = NODE_APPS / "node_modules/.bin/next"


def command(server: str, app: str, port: int) -> list[object]:
    python, address = [sys.executable, "-B", "-m", server], f"127.0.0.1:{port}"
    if server == "uvicorn":
        return [*python, f"{app}:app", "--port", port, "--no-access-log", "--timeout-graceful-shutdown", 1]
    if server == "hypercorn":
        return [*python, f"{app}:app", "--bind", address, "--workers", 0]
    if server == "granian":
        return [*python, "--interface", "asgi", "--port", port, f"{app}:app"]
    if server == "flask":
        return [*python, "--app", app, "run", "--port", port]
    if server == "workerd":
        workerd = next(NODE_APPS.glob("node_modules/@cloudflare/workerd-*/bin/workerd"))
        return [workerd, "serve", NODE_APPS / f"{app}.capnp", f"--socket-addr=http={address}"]
    if server == "next":
        return [NEXT, "start", "--hostname", "127.0.0.1", "--port", port]
    return ["node", NODE_APPS / f"{app}.js"]


@contextmanager
def serving(server: str, app: str, folder: Path = HERE / "apps", **variables: str) -> Iterator[str]:
    """Gives the URL."""
    port = free_ports()
    words, environment = map(str, command(server, app, port)), os.environ | variables | {"PORT": str(port)}
    # In a group of its own, so that its workers end with it.
    with subprocess.Popen(list(words), env=environment, cwd=folder, process_group=0) as process:
        try:
            eventually(lambda: HTTP.get(f"http://127.0.0.1:{port}/ready"), 60)
            yield f"http://127.0.0.1:{port}"
        finally:
            os.killpg(process.pid, signal.SIGKILL)


class Redis:
    """One that can be stopped, and started again. It ends with `stack`."""

    def __init__(self, folder: Path, port: int, stack: ExitStack) -> None:
        self.folder, self.port, self.stack = folder, port, stack

    def start(self) -> None:
        options = ["--bind", "127.0.0.1", "--port", self.port, "--save", "", "--dir", self.folder]
        self.stack.enter_context(running(["redis-server", *options, "--loglevel", "warning"]))
        eventually(lambda: _ask(self.port, "ping") == "PONG\n", 60)

    def stop(self, *, saves: bool) -> None:
        command = ["redis-cli", "-p", str(self.port), "shutdown", "save" if saves else "nosave"]
        subprocess.run(command, check=True)


class WatchedRedis:
    """A primary, its replica and a Sentinel, on three ports from `port`. They end with `stack`."""

    def __init__(self, folder: Path, port: int, stack: ExitStack) -> None:
        self._replica, self._sentinel = port + 1, port + 2
        self.url = f"redis-sentinel://127.0.0.1:{self._sentinel}?sentinelServiceName=main"

        def start(port: int, *lines: str, options: tuple[str, ...] = ()) -> AbstractContextManager[None]:
            (own := folder / f"redis-{port}").mkdir()
            common = [f"port {port}", "bind 127.0.0.1", f"dir {own}", "loglevel warning"]
            (own / "redis.conf").write_text("\n".join([*common, *lines, ""]))
            return running(["redis-server", own / "redis.conf", *options])

        self._primary = stack.enter_context(ExitStack())
        self._primary.enter_context(start(port, 'save ""', "repl-diskless-sync-delay 0"))
        eventually(lambda: "PONG" in _ask(port, "ping"), 60)
        stack.enter_context(start(self._replica, 'save ""', f"replicaof 127.0.0.1 {port}"))
        eventually(lambda: "master_link_status:up" in _ask(self._replica, "info", "replication"), 60)
        watch = [f"sentinel monitor main 127.0.0.1 {port} 1", "sentinel down-after-milliseconds main 2000"]
        stack.enter_context(start(self._sentinel, *watch, options=("--sentinel",)))
        eventually(lambda: "master-link-status\nok" in _ask(self._sentinel, "sentinel", "replicas", "main"), 60)

    def kill_primary(self) -> None:
        self._primary.close()

    def has_failed_over(self) -> bool:
        return str(self._replica) in _ask(self._sentinel, "sentinel", "get-master-addr-by-name", "main").split()


def _ask(port: int, *command: str) -> str:
    return subprocess.run(["redis-cli", "-p", str(port), *command], capture_output=True, text=True).stdout


@contextmanager
def one_region(folder: Path, **settings: object) -> Iterator[tuple[str, int]]:
    """Gives its URL, and the port of its Redis."""
    port = free_ports(5)
    with ExitStack() as stack:
        Redis(folder, port + 4, stack).start()
        yield stack.enter_context(daemon(folder, port, **settings)), port + 4


@contextmanager
def daemon(folder: Path, port: int, redis_timeout: str = "", redis_url: str = "", **settings: object) -> Iterator[str]:
    """Gives the URL of a region on four ports from `port`. Without `redis_url`, its Redis must be on the fifth."""
    listen = {name: f"127.0.0.1:{port + offset}" for offset, name in enumerate(["http", "grpc", "peer", "admin"])}
    redis = {"url": redis_url or f"redis://127.0.0.1:{port + 4}"}
    redis |= {"timeout": redis_timeout} if redis_timeout else {}
    region = {
        "region": "only",
        "cluster": {"name": "only", "regions": {"only": f"http://{listen['peer']}"}},
        "listen": listen,
        "store": {"redis": redis},
        "data_dir": str(folder / "data"),
        "policies": str(HERE / "policies.yaml"),
    }
    (folder / "region.yaml").write_text(json.dumps(region | settings))
    with running([os.environ["DAEMON_BINARY"], "serve", "--config", folder / "region.yaml"]):
        url, check = f"http://{listen['http']}", {"domain": "sold", "attributes": {"customer": "nobody"}, "cost": 0}
        eventually(lambda: HTTP.get(f"{admin_of(url)}/readyz").is_success, 60)
        eventually(lambda: HTTP.post(f"{url}/v1/check", json=check).is_success, 60)
        yield url


def admin_of(url: str) -> str:
    """The admin API of the region at `url`."""
    return f"http://127.0.0.1:{httpx.URL(url).port + 3}"


@contextmanager
def calling(
    url: str, *headers: str, method: str = "GET", body: str = "", resets: bool = False
) -> Iterator[socket.socket]:
    """Sends a request. At the end of the block it closes the connection, or `resets` it."""
    target = httpx.URL(url)
    with socket.create_connection(("127.0.0.1", target.port), timeout=30) as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        head = [f"{method} {target.raw_path.decode()} HTTP/1.1", "host: a", *headers]
        caller.sendall("\r\n".join([*head, "", body]).encode())
        yield caller


def read_until(caller: socket.socket, text: bytes, count: int = 1) -> bytes:
    read = b""
    while read.count(text) < count:
        assert (more := caller.recv(65536)), read
        read += more
    return read
