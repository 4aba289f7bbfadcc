"""A value that some thread will give, and the callbacks that wait for it."""

import threading
from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

from .scheduler import do

T = TypeVar("T")


class Later(Generic[T]):
    """A `Future` costs several times as much, and keeps its callbacks, in cycles that only the collector frees."""

    __slots__ = ("_callbacks", "_lock", "is_set", "value")
    #: It exists once it `is_set`.
    value: T

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.RLock()
        self._callbacks: list[Callable[[T], object]] = []

    def set(self, value: T) -> None:
        """Only the first value counts."""
        with self._lock:
            if self.is_set:
                return
            self.value, self.is_set = value, True
        for callback in self._callbacks:
            do(partial(callback, value))
        self._callbacks.clear()

    def then(self, callback: Callable[[T], object]) -> None:
        """Calls it now if there is a value, and otherwise in the thread that sets one."""
        with self._lock:
            if not self.is_set:
                return self._callbacks.append(callback)
        do(partial(callback, self.value))
