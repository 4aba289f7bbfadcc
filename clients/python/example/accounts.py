"""A stand-in for your database of organisations and API keys, in SQLite.

`python accounts.py ORGANISATION` prints a new key.
"""

import hashlib
import os
import secrets
import sqlite3
import sys
from contextlib import closing
from typing import Any, NamedTuple

TABLES = """
CREATE TABLE IF NOT EXISTS keys (digest TEXT PRIMARY KEY, id TEXT NOT NULL, organisation TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS plans (organisation TEXT PRIMARY KEY, plan TEXT NOT NULL, version INT NOT NULL);
"""


class Key(NamedTuple):
    #: Names the key in Quorate and in logs. It is no secret.
    id: str
    organisation: str


def create_key(organisation: str) -> str:
    """Returns the secret. Only its digest is stored."""
    secret = f"sk-{secrets.token_urlsafe(32)}"
    _execute("INSERT INTO keys VALUES (?, ?, ?)", _digest(secret), secrets.token_hex(8), organisation)
    return secret


def find_key(secret: str) -> Key | None:
    rows = _execute("SELECT id, organisation FROM keys WHERE digest = ?", _digest(secret))
    return Key(*rows[0]) if rows else None


def newest_plan(organisation: str, plan: str, version: int) -> str:
    """Stores the plan, unless a later version is stored. Returns the one that stays."""
    statement = """
        INSERT INTO plans VALUES (?, ?, ?) ON CONFLICT (organisation)
        DO UPDATE SET plan = excluded.plan, version = excluded.version WHERE excluded.version > version
    """
    _execute(statement, organisation, plan, version)
    return str(_execute("SELECT plan FROM plans WHERE organisation = ?", organisation)[0][0])


def _digest(secret: str) -> str:
    # A key has 256 random bits, so it needs neither a salt nor a slow hash.
    return hashlib.sha256(secret.encode()).hexdigest()


def _execute(statement: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect(os.environ["ACCOUNTS_DB"], timeout=30)) as database, database:
        database.executescript(TABLES)
        return database.execute(statement, values).fetchall()


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python accounts.py ORGANISATION")
    print(create_key(sys.argv[1]))
