"""The shop's own tests, on the cluster of the fixture `quorate_client`."""

import time
from collections.abc import Callable

import pytest
from flask.testing import FlaskClient

import quorate
from shop import create_app


@pytest.fixture
def web(quorate_client: quorate.Client) -> FlaskClient:
    web = create_app(quorate_client).test_client()
    assert web.put("/products/tea", json={"price": 4, "stock": 5}).status_code == 204
    return web


def wait_until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.01)


def test_a_repeated_order_is_placed_once(web: FlaskClient) -> None:
    for status in (201, 200):
        response = web.put("/products/tea/orders/1", json={"quantity": 2})
        assert (response.status_code, response.json) == (status, {"quantity": 2, "total": 8})
    assert web.get("/products/tea").json == {"price": 4, "stock": 3}


@pytest.mark.parametrize(("product", "quantity", "status"), [("tea", 6, 409), ("tea", -1, 400), ("rum", 1, 404)])
def test_a_refused_order_changes_nothing(web: FlaskClient, product: str, quantity: int, status: int) -> None:
    assert web.put(f"/products/{product}/orders/1", json={"quantity": quantity}).status_code == status
    assert web.get("/products/tea").json == {"price": 4, "stock": 5}


def test_the_cache_follows_other_writers(web: FlaskClient, quorate_client: quorate.Client) -> None:
    assert web.get("/products/tea").status_code == 200
    quorate_client.put("price/tea", "6")
    wait_until(lambda: web.get("/products/tea").json == {"price": 6, "stock": 5})
    quorate_client.delete_range(prefix="price/")
    wait_until(lambda: web.get("/products/tea").status_code == 404)
