"""Asks a region of Quorate whether a request may pass."""

from .aio import AsyncClient
from .protocol import Decision, Permit, QuorateError
from .sync import Client

__all__ = ["AsyncClient", "Client", "Decision", "Permit", "QuorateError"]
