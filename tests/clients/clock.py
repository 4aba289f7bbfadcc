"""Another time of day for the processes that a test starts."""

import struct
import subprocess
import time
from pathlib import Path

import pytest
from support import HERE

SOURCE = HERE.parents[1] / "chaos/src/cluster/wrong_clock.c"


class Clock:
    """The wall clock of all processes that start from now on. It shows `now`, and runs on without a step."""

    def __init__(self, folder: Path, environment: pytest.MonkeyPatch, now: float) -> None:
        library, offset = folder / "wrong_clock.so", folder / "wrong_clock.offset"
        subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, SOURCE], check=True)
        self._offset = now - time.time()
        offset.write_bytes(struct.pack("q", round(self._offset * 1_000_000)))
        environment.setenv("LD_PRELOAD", str(library))
        environment.setenv("WRONG_CLOCK_FILE", str(offset))

    def now(self) -> float:
        return time.time() + self._offset

    def sleep_until(self, moment: float) -> None:
        time.sleep(max(moment - self.now(), 0))
