"""Runs the tests of the interface with both clients."""

import asyncio
import inspect
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from quorate.testing import Cluster


class Awaited:
    """Gives an object of `quorate.aio` the blocking interface, with a new event loop for each call."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.inner, name)
        return (lambda *args, **kwargs: self.wrap(member(*args, **kwargs))) if callable(member) else member

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        try:
            return self.wrap(anext(self.inner))
        except StopAsyncIteration:
            raise StopIteration from None

    def transaction(self, function: Any, **options: Any) -> Any:
        return self.wrap(self.inner.transaction(lambda txn: asyncio.to_thread(function, Awaited(txn)), **options))

    @staticmethod
    def wrap(value: Any) -> Any:
        value = asyncio.run(value) if inspect.iscoroutine(value) else value
        return Awaited(value) if type(value).__module__ == "quorate.aio" else value


@pytest.fixture(params=["blocking", "asyncio"])
def db(request: pytest.FixtureRequest, quorate_cluster: Cluster, quorate_client: quorate.Client) -> Any:
    if request.param == "blocking":
        return quorate_client
    return Awaited.wrap(quorate.aio.connect(quorate_cluster.placement))
