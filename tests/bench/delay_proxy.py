"""A TCP proxy that simulates a long link: it delays data in both directions, without limiting bandwidth."""

from __future__ import annotations

import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

READ_BYTES = 1 << 18
# If this many reads are in flight in one direction, the proxy stops reading.
MAX_IN_FLIGHT = 4096


@contextmanager
def delay_proxy(host: str, target_port: int, delay_seconds: float) -> Iterator[int]:
    """Yields a port whose connections reach `target_port` with this one-way delay."""
    with socket.create_server((host, 0)) as listener:

        def accept() -> None:
            with suppress(OSError):
                while True:
                    client, _ = listener.accept()
                    _in_background(_connect, client, (host, target_port), delay_seconds)

        _in_background(accept)
        try:
            yield listener.getsockname()[1]
        finally:
            listener.shutdown(socket.SHUT_RDWR)


def _connect(client: socket.socket, target: tuple[str, int], delay_seconds: float) -> None:
    with suppress(OSError), client, socket.create_connection(target) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        responses = _in_background(_forward, server, client, delay_seconds)
        _forward(client, server, delay_seconds)
        responses.join()


def _forward(source: socket.socket, sink: socket.socket, delay_seconds: float) -> None:
    """Copies one direction of a connection in order, until `source` ends."""
    in_flight: queue.Queue[tuple[float, bytes]] = queue.Queue(MAX_IN_FLIGHT)

    def receive() -> None:
        with suppress(OSError):
            while data := source.recv(READ_BYTES):
                in_flight.put((time.monotonic() + delay_seconds, data))
        in_flight.put((time.monotonic() + delay_seconds, b""))

    _in_background(receive)
    while True:
        due, data = in_flight.get()
        time.sleep(max(0, due - time.monotonic()))
        # If the sink has failed, the other direction closes the source.
        with suppress(OSError):
            if data:
                sink.sendall(data)
            else:
                sink.shutdown(socket.SHUT_RDWR)
        if not data:
            return


def _in_background(work: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread
