"""The fixtures that pytest loads once this package is installed."""

from collections.abc import Iterator
from functools import partial

import pytest

from . import Client, Transaction, _names
from .testing import Cluster, ephemeral_cluster


@pytest.fixture(scope="session")
def quorate_cluster() -> Iterator[Cluster]:
    """An ephemeral cluster with one store, which all tests share."""
    with ephemeral_cluster() as cluster:
        yield cluster


@pytest.fixture
def quorate_client(quorate_cluster: Cluster) -> Iterator[Client]:
    """A blocking client of `quorate_cluster`, without the keys and the names of writes of earlier tests."""
    _names.forget(quorate_cluster.placement)
    with quorate_cluster.connect() as client:
        client.delete_all()
        start: bytes | None = b""
        while start is not None:
            start = client.transaction(partial(_delete_page, start))
        yield client


def _delete_page(start: bytes, txn: Transaction) -> bytes | None:
    """Deletes the first keys from `start` on, and returns the last of them."""
    key = None
    for key in txn.keys(start=start, limit=4096):
        txn.delete(key)
    return key
