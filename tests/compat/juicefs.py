"""JuiceFS, unmodified, with its metadata in a cluster, each step checked. See compat.sh.

A volume is formatted, a tree of files written and read back over WebDAV while the regions of its metadata
split and a store is killed; then renamed, removed, checked, dumped and destroyed, by JuiceFS's own commands.

With COMPAT_JUICEFS_DATA set, the contents of the files are in the cluster too, as raw keys.

Arguments: the program `juicefs`, addresses of placement, the program `quorate`, a folder for everything
else. Everything listens and is called on 127.0.0.1 alone.
"""

import hashlib
import http.client
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, as_completed

from harness import kill_leader, memcomparable, refuse_recurring_warnings

JUICEFS, ENDPOINTS, PROGRAM, WORK = sys.argv[1:5]
DATA = "COMPAT_JUICEFS_DATA" in os.environ
PREFIX, VOLUME = "juicefs", "compat"
# A fifth argument has the options of the address, such as those of TLS.
META = "?".join([f"tikv://{ENDPOINTS}/{PREFIX}", *sys.argv[5:]])
FOLDERS = ["photos", "texts", "texts/drafts"]
FILES = 40  # in each folder
# How long the server may take to start.
PATIENCE = 30.0


def step(words):
    print(f"✔ {words}", flush=True)


def fail(words):
    sys.exit(f"✘ {words}")


def juicefs(*arguments):
    command = [JUICEFS, "--no-agent", "--no-color", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=ENVIRONMENT)
    if done.returncode != 0:
        fail(f"juicefs {' '.join(arguments)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def quorate(*arguments):
    done = subprocess.run([PROGRAM, *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        fail(f"quorate {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout


def ask(method, path, body=None, headers=None):
    """Sends one WebDAV request and returns the response."""
    connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=120)
    connection.request(method, f"/{path}", body, headers or {})
    answer = connection.getresponse()
    data = answer.read()
    connection.close()
    return answer.status, data


def complaints():
    """The last warnings and errors of the server, without their stack traces."""
    with open(LOG, encoding="utf-8") as log:
        return "".join([line for line in log if "ERROR" in line or "WARN" in line][-10:])


def undetermined():
    with open(LOG, encoding="utf-8") as log:
        return log.read().count("execution result undetermined")


def expect(status, method, path, body=None, headers=None):
    # Its client dials a dead store for five seconds, and calls a commit undetermined that fails after
    # that (docs/protocol.md). Nothing else is tried again.
    for _ in range(5):
        known = undetermined()
        got, data = ask(method, path, body, headers)
        if got == status or undetermined() == known:
            break
    if got != status:
        fail(f"{method} {path}: {got} instead of {status}: {data[:200]!r}\n{complaints()}")
    return data


def content(path):
    """Different bytes and sizes for every file, the same each time."""
    seed = hashlib.sha256(path.encode()).digest()
    # More than 16 MiB in all, which fsck and gc list in one scan.
    if DATA and path.startswith("texts/00"):
        return seed * (1 << 16)
    return seed * (1 + seed[0] * seed[1] // 16)


def split(*keys):
    """Regions, between keys of the volume's metadata."""
    borders = (memcomparable(PREFIX.encode() + b"\xfd" + key) for key in keys)
    quorate("region", "split", *("".join(f"\\x{byte:02x}" for byte in border) for border in borders))


def free_port():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


ENVIRONMENT = {**os.environ, "HOME": WORK}
PORT, LOG = free_port(), os.path.join(WORK, "webdav.log")
paths = [f"{folder}/{number:03}.dat" for folder in FOLDERS for number in range(FILES)]

storage, bucket = ("tikv", ENDPOINTS) if DATA else ("file", os.path.join(WORK, "objects/"))
juicefs("format", "--storage", storage, "--bucket", bucket, "--trash-days", "0", META, VOLUME)
uuid = json.loads(juicefs("--quiet", "status", META))["Setting"]["UUID"]
step("formatted a volume")

with open(LOG, "w", encoding="utf-8") as log:
    server = subprocess.Popen(
        [JUICEFS, "--no-agent", "--no-color", "webdav", "--no-usage-report", "--metrics", "127.0.0.1:0"]
        + ["--cache-dir", os.path.join(WORK, "cache"), "--cache-size", "0", "--log", os.path.join(WORK, "juicefs.log")]
        + [META, f"127.0.0.1:{PORT}"],
        stdout=log, stderr=log, env=ENVIRONMENT,
    )  # fmt: skip
try:
    deadline = time.monotonic() + PATIENCE
    while True:
        try:
            expect(207, "PROPFIND", "", headers={"Depth": "0"})
            break
        except OSError as error:
            if server.poll() is not None or time.monotonic() > deadline:
                fail(f"the WebDAV server does not answer: {error}\n{open(LOG).read()}")
            time.sleep(0.05)

    with ThreadPoolExecutor(8) as pool:

        def put(path):
            expect(201, "PUT", path, content(path))

        def write(some, meanwhile):
            """Writes those files, and further photos for as long as `meanwhile` takes. Returns all."""
            first = [pool.submit(put, path) for path in some]
            next(as_completed(first)).result()
            with ThreadPoolExecutor(1) as aside:
                trouble = aside.submit(meanwhile)
                for one in first:
                    one.result()
                while not trouble.done():
                    more = [f"photos/more-{next(numbers)}.dat" for _ in range(8)]
                    list(pool.map(put, more))
                    some = some + more
                trouble.result()
            return some

        def rename(folder, to):
            expect(201, "MOVE", folder, headers={"Destination": f"http://127.0.0.1:{PORT}/{to}"})

        def compare(some):
            for path, data in zip(some, pool.map(lambda path: expect(200, "GET", path), some)):
                if data != content(path):
                    fail(f"{path} came back as {len(data)} other bytes")

        for folder in FOLDERS:
            expect(201, "MKCOL", folder)
        half, numbers = len(paths) // 2, itertools.count()
        written = write(paths[:half], lambda: split(b"A\x10", b"A\x40", b"C"))
        compare(written)
        step(f"{len(written)} files written while regions split; all read back")
        with open(LOG, encoding="utf-8") as log:
            refuse_recurring_warnings(log.read())
        busy = [memcomparable(PREFIX.encode() + b"\xfd" + key) for key in (b"A\x01", b"C")]
        written += write(paths[half:], lambda: kill_leader(*busy, VOLUME.encode() + b"/chunks/"))
        compare(written)
        step(f"{len(written)} in all while a store was killed; all read back")

        splitting = pool.submit(split, b"A\x08", b"A\x20", b"D")
        expect(204, "DELETE", "photos")
        while not splitting.done():
            rename("texts", "papers")
            rename("papers", "texts")
        splitting.result()
        rename("texts", "letters")
        status, _ = ask("GET", paths[0])
        if status != 404:
            fail(f"a removed file is still there: {status}")
        for path in (path for path in paths if path.startswith("texts/")):
            if expect(200, "GET", path.replace("texts/", "letters/", 1)) != content(path):
                fail(f"{path} is another one after its folder was renamed")
        step("a folder removed and another one renamed, while regions split")
finally:
    server.terminate()
    server.wait()

juicefs("fsck", META)
juicefs("gc", "--delete", META)
juicefs("fsck", META)
step("fsck, gc --delete, fsck")


def files(entry):
    children = entry.get("entries", {}).values()
    return sum(map(files, children)) + (entry["attr"]["type"] == "regular")


juicefs("dump", META, os.path.join(WORK, "dump.json"))
with open(os.path.join(WORK, "dump.json"), encoding="utf-8") as dump:
    dumped = files(json.load(dump)["FSTree"])
if dumped != 2 * FILES:
    fail(f"the dump has {dumped} files, not {2 * FILES}")
step(f"a dump of {dumped} files")

juicefs("destroy", "--yes", "--force", META, uuid)
done = subprocess.run([JUICEFS, "--no-agent", "status", META], capture_output=True, check=False, env=ENVIRONMENT)
if done.returncode == 0 or b"not formatted" not in done.stderr:
    fail(f"the volume is not gone after it was destroyed: {done.stderr!r}")
if DATA and (left := quorate("kv", "scan", "--raw-keys", "--prefix", f"{VOLUME}/", "--limit", "1")):
    fail(f"objects are left after the volume was destroyed: {left[:200]}")
step("destroyed")
