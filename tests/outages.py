"""Outages of an HTTP service on loopback, and a server that speaks enough of W&B's protocol for its real library."""

from __future__ import annotations

import contextlib
import gzip
import http.client
import json
import math
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

KINDS = ("503", "429", "lost reply")

Answer = tuple[int, list[tuple[str, str]], bytes]  # the status, the headers and the body
Backend = Callable[[BaseHTTPRequestHandler, bytes], Answer]


class FlakyServer(ThreadingHTTPServer):
    """Passes requests to a backend, except during an outage."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.backend = backend
        self.uri = f"http://127.0.0.1:{self.server_port}"
        self.faults = Counter[str]()  # requests by the kind of their outage
        self._lock = threading.Lock()
        self.recover()

    def fail(self, kind: str, *, for_s: float = math.inf, at: str = "") -> None:
        """Begins an outage at the next request whose method, path or body has the text `at`."""
        with self._lock:
            self._kind, self._for_s, self._at = kind, for_s, at.encode()
            self._ends_at: float | None = None

    def recover(self) -> None:
        self.fail("", for_s=0.0)

    @property
    def is_outage_over(self) -> bool:
        return self._ends_at is not None and time.monotonic() >= self._ends_at

    def fault_for(self, request: bytes) -> str:
        with self._lock:
            if self._ends_at is None and self._at in request:
                self._ends_at = time.monotonic() + self._for_s
            if self._ends_at is None or self.is_outage_over:
                return ""
            self.faults[self._kind] += 1
            return self._kind


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FlakyServer

    def answer(self) -> None:
        body = self._read_body()
        fault = self.server.fault_for(self.requestline.encode() + body)
        status, headers, content = (int(fault), [], b"") if fault.isdigit() else self.server.backend(self, body)
        if fault == "lost reply":
            self.close_connection = True
            self.connection.shutdown(socket.SHUT_RDWR)
            return

        self.send_response_only(status)
        fields = {"content-length": str(len(content))} | {name.lower(): value for name, value in headers}
        fields.pop("transfer-encoding", None)
        for name, value in (fields | {"connection": "close"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = answer

    def _read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        del self.headers["Transfer-Encoding"]
        chunks = []
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            chunks.append(chunk)
        return b"".join(chunks)


@contextlib.contextmanager
def serve_flaky(backend: Backend) -> Iterator[FlakyServer]:
    with FlakyServer(backend) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield server
        finally:
            server.shutdown()


def forward_to(uri: str) -> Backend:
    def forward(request: BaseHTTPRequestHandler, body: bytes) -> Answer:
        del request.headers["Expect"]
        with contextlib.closing(http.client.HTTPConnection(uri.removeprefix("http://"), timeout=120)) as connection:
            connection.request(request.command, request.path, body, dict(request.headers))
            answer = connection.getresponse()
            return answer.status, answer.getheaders(), answer.read()

    return forward


class WandbBackend:
    """Stores one run. Its rows are lines of a file, which the library writes at offsets."""

    def __init__(self) -> None:
        self.rows: dict[int, str] = {}
        self.exit_code: int | None = None

    def __call__(self, request: BaseHTTPRequestHandler, body: bytes) -> Answer:
        message = json.loads(gzip.decompress(body) if request.headers["Content-Encoding"] == "gzip" else body or "{}")
        if history := message.get("files", {}).get("wandb-history.jsonl"):
            self.rows.update(enumerate(history["content"], history["offset"]))
        self.exit_code = message.get("exitcode", self.exit_code)
        answer = {"data": self._describe((message.get("variables") or {}).get("name"))} if "query" in message else {}
        return 200, [], json.dumps(answer).encode()

    def _describe(self, name: str | None) -> dict[str, Any]:
        """Returns one answer for all queries."""
        project = {"id": "1", "name": "ray_gossip", "entity": {"id": "2", "name": "me"}}
        run: dict[str, Any] = {"id": "3", "name": name, "displayName": "a", "project": project}
        run |= {"historyLineCount": len(self.rows), "historyTail": json.dumps([*self.rows.values()][-1:])}
        run |= {"logLineCount": 0, "eventsLineCount": 0, "eventsTail": "[]"}
        run |= {"summaryMetrics": "{}", "config": "{}", "wandbConfig": '{"t": {}}'}
        return {
            "viewer": {"id": "4", "entity": "me", "username": "me", "flags": "{}", "teams": {"edges": []}},
            "serverInfo": {"features": []},
            "model": project | {"bucket": run if self.rows else None},
            "upsertBucket": {"bucket": run, "inserted": not self.rows},
            "createRunFiles": {"runID": "3", "uploadHeaders": [], "files": []},
        }
