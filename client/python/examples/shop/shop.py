"""A web shop. Orders are transactions, and each worker caches the prices.

Run it in this directory, with QUORATE_PLACEMENT set: gunicorn --preload --workers 2 --threads 4 'shop:create_app()'
"""

import json
from typing import Any

from flask import Flask, abort, request
from flask.typing import ResponseReturnValue

import quorate
from cache import Cache


def create_app(client: quorate.Client | None = None) -> Flask:
    """Returns the application. It starts even while the cluster is down."""
    db = client or quorate.connect(lazy=True)
    prices = Cache(db, "price/")
    app = Flask(__name__)

    @app.put("/products/<name>")
    def put_product(name: str) -> ResponseReturnValue:
        price, stock = _count("price"), _count("stock")
        db.transaction(lambda txn: txn.put(f"stock/{name}", str(stock)))
        db.put(f"price/{name}", str(price))
        return "", 204

    @app.get("/products/<name>")
    def get_product(name: str) -> ResponseReturnValue:
        price = int(prices.get(name) or abort(404))
        return {"price": price, "stock": int(db.transaction(lambda txn: txn.get(f"stock/{name}")) or 0)}

    @app.put("/products/<name>/orders/<order_id>")
    def put_order(name: str, order_id: str) -> ResponseReturnValue:
        """Places an order. The customer chooses its id, and so can repeat the request after any failure."""
        quantity = _count("quantity")
        order = {"quantity": quantity, "total": quantity * int(prices.get(name) or abort(404))}

        def place(txn: quorate.Transaction) -> tuple[dict[str, int], int]:
            stock = int(txn.get_for_update(f"stock/{name}") or 0)
            if placed := txn.get(f"order/{name}/{order_id}"):
                return json.loads(placed), 200
            if stock < quantity:
                abort(409, f"only {stock} left")
            txn.put(f"stock/{name}", str(stock - quantity))
            txn.put(f"order/{name}/{order_id}", json.dumps(order))
            return order, 201

        return db.transaction(place)

    @app.errorhandler(quorate.Error)
    def database_error(error: quorate.Error) -> ResponseReturnValue:
        app.logger.warning("request failed: %s", error)
        may_repeat = error.retryable or isinstance(error, quorate.UndeterminedError)
        return {"error": type(error).__name__}, 503 if may_repeat else 500

    return app


def _count(field: str) -> int:
    body: Any = request.get_json()
    value = body.get(field) if isinstance(body, dict) else None
    if type(value) is not int or value < 0:
        abort(400, f"{field} must be an integer of 0 or more")
    return value
