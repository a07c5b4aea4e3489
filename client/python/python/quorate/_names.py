"""Keeps the names of one test's writes apart from those of earlier tests.

A cluster remembers a name for 20 minutes and cannot be told to forget it, and a new cluster for each test would be slow.
So this process replaces a name that an earlier test has used. Other clusters than the fixture's are not affected.
"""

import uuid

from . import _native

_MAX_NAME_BYTES = 255


class _Names:
    def __init__(self) -> None:
        self.test = uuid.uuid4()
        self.first_use: dict[str, uuid.UUID] = {}


_by_address: dict[str, _Names] = {}


def forget(address: str) -> None:
    """Makes all names unused again on the cluster at `address`."""
    _by_address.setdefault(address, _Names()).test = uuid.uuid4()


def scoped(client: _native.Client, name: str) -> str:
    """Returns the name to send to the client's cluster."""
    if not _by_address or not isinstance(name, str) or not 1 <= len(name.encode()) <= _MAX_NAME_BYTES:
        return name
    for address in client.placement():
        names = _by_address.get(address.replace("localhost", "127.0.0.1"))
        if names and names.first_use.setdefault(name, names.test) != names.test:
            return str(uuid.uuid5(names.test, name))
    return name
