"""Prints the commits of transactional keys as they happen, and resumes on another store after a failure.

pip install grpcio-tools
PYTHONPATH=proto/proto python client/examples/change_feed.py 127.0.0.1:20160 127.0.0.1:20170
"""

import argparse
import itertools
import sys
import time
from collections.abc import Iterator
from typing import Any

import grpc

# Compiles the file at startup. It must be in a directory of PYTHONPATH.
messages, services = grpc.protos_and_services("change_feed.proto")

RETRYABLE = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED)
OPTIONS = [
    # One change can have a value and a previous value of 8 MiB each.
    ("grpc.max_receive_message_length", 17 << 20),
    # Detects a store that has stopped responding.
    ("grpc.keepalive_time_ms", 10_000),
]


def commits(stores: list[str], start: bytes, end: bytes, after_ts: int | None) -> Iterator[tuple[int, list[Any]]]:
    """Yields the timestamp and the changes of each commit, exactly once."""
    for store in itertools.cycle(stores):
        request = messages.WatchRequest(start_key=start, end_key=end, after_ts=after_ts)
        changes: list[Any] = []
        try:
            with grpc.insecure_channel(store, OPTIONS) as channel:
                for response in services.ChangeFeedStub(channel).Watch(request):
                    if response.HasField("resolved_ts"):
                        after_ts = response.resolved_ts
                    elif response.HasField("commit"):
                        changes += response.commit.changes
                        if not response.commit.is_partial:
                            yield response.commit.commit_ts, changes
                            after_ts, changes = response.commit.commit_ts, []
        except grpc.RpcError as error:
            if error.code() not in RETRYABLE:
                sys.exit(f"{error.code().name}: {error.details()}")
            print(f"{store}: {error.details()}", file=sys.stderr)
            time.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description="Prints the commits of transactional keys.")
    parser.add_argument("stores", nargs="+", metavar="HOST:PORT", help="see `quorate store list`")
    parser.add_argument("--start", default="", help="the first key")
    parser.add_argument("--end", default="", help="the exclusive end key")
    parser.add_argument("--after", type=int, help="start after this timestamp instead of now")
    args = parser.parse_args()
    for commit_ts, changes in commits(args.stores, args.start.encode(), args.end.encode(), args.after):
        values = {change.key: change.value if change.HasField("value") else None for change in changes}
        print(commit_ts, values, flush=True)


if __name__ == "__main__":
    main()
