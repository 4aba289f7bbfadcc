"""The file descriptors of this process, of which each connection takes one."""

import encodings.idna  # noqa: F401  The first connection would need a descriptor to import it.
import errno
import os
import socket
import sys

#: The connections that are kept without a call to use them.
IDLE_MAX = 100
LACKS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def busy_max() -> int:
    """Half of them: the application needs some too."""
    limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else -1
    return limit // 2 if limit > 0 else sys.maxsize


def are_lacking(failure: OSError) -> bool:
    """Whether a failure to connect comes from a lack of them."""
    # A resolver that cannot open its files says that the name is unknown.
    return _are_used_up() if isinstance(failure, socket.gaierror) else failure.errno in LACKS


def _are_used_up() -> bool:
    try:
        socket.socket().close()
    except OSError as error:
        return error.errno in LACKS
    return False
