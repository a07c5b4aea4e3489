"""The example shop under `gunicorn --preload`, on three nodes of which one is killed."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import quorate
from quorate.testing import Cluster, _environment, _free_ports
from support import ROOT, TIMEOUT, wait_until

STOCK = 1_000_000


@contextmanager
def running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def test_the_shop_loses_no_order_while_a_node_is_killed(tmp_path: Path) -> None:
    program, environment = os.environ["QUORATE_PROGRAM"], _environment(tmp_path / "cluster")
    placed: list[str] = []
    is_done = False

    def call(method: str, path: str, **body: int) -> Any:
        """Repeats a request while the shop is unavailable, as a customer would."""

        def is_served() -> bool:
            with closing(HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=TIMEOUT)) as http:
                http.request(method, path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
                response = http.getresponse()
                texts.append(response.read())
            assert response.status < 300 or response.status == 503, texts
            return response.status != 503

        texts: list[bytes] = []
        wait_until(is_served)
        return json.loads(texts[-1] or "null")

    def buy(customer: int) -> None:
        while not is_done:
            order = f"{customer}-{len(placed)}"
            call("PUT", f"/products/tea/orders/{order}", quantity=1)
            placed.append(order)

    def wait_for_orders() -> None:
        goal = len(placed) + 40
        wait_until(lambda: len(placed) >= goal or any(it.done() for it in customers))

    def listed(kind: str) -> Any:
        return json.loads(cluster.run(kind, "list", "--output=json", f"--placement={cluster.placement}"))

    with ExitStack() as stack:
        first = stack.enter_context(_free_ports(3))
        ports = [first, first + 10, first + 20]
        cluster = Cluster(",".join(f"127.0.0.1:{port}" for port in ports), None, tmp_path / "cluster", program)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        # The shop starts before its cluster.
        gunicorn = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--threads=2", "--no-control-socket"]
        gunicorn += [f"--bind=fd://{listener.fileno()}", "--graceful-timeout=1", "shop:create_app()"]
        variables = environment | {"QUORATE_PLACEMENT": cluster.placement}
        shop = ROOT / "client/python/examples/shop"
        stack.enter_context(running(gunicorn, cwd=shop, env=variables, pass_fds=[listener.fileno()]))
        nodes = {}
        for port in ports:
            start = [program, "start", f"--data={tmp_path / str(port)}", f"--advertise=127.0.0.1:{port}"]
            start += ["--memory-mib=512", "--init" if port == first else f"--join=127.0.0.1:{first}"]
            nodes[port] = stack.enter_context(running(start, env=environment))
            stack.callback(nodes[port].kill)

        call("PUT", "/products/tea", price=4, stock=STOCK)
        wait_until(lambda: len(listed("store")) == 3)
        cluster.run("status", f"--wait-settled={TIMEOUT}", f"--placement={cluster.placement}")
        pool = stack.enter_context(ThreadPoolExecutor(3))
        customers = [pool.submit(buy, customer) for customer in range(3)]
        try:
            wait_for_orders()
            # The founder leads placement.
            nodes[first].kill()
            wait_for_orders()
        finally:
            is_done = True
        for customer in customers:
            customer.result()

        db = stack.enter_context(quorate.connect(cluster.placement))
        orders = db.transaction(lambda txn: list(txn.keys(prefix="order/")))
        assert orders == sorted(f"order/tea/{order}".encode() for order in placed)
        db.put("price/tea", "6")
        expected = {"price": 6, "stock": STOCK - len(placed)}
        # Requests reach either worker.
        wait_until(lambda: all(it == expected for it in pool.map(lambda _: call("GET", "/products/tea"), range(30))))
