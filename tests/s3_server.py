"""An S3 server on loopback whose user has rights only below one prefix of a bucket."""

from __future__ import annotations

import contextlib
import io
import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from moto.core import DEFAULT_ACCOUNT_ID
from moto.s3.models import s3_backends
from moto.server import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server
from werkzeug.wrappers import Request, Response

BUCKET, PREFIX = "team", "users/me/"
HOME = f"s3://{BUCKET}/{PREFIX}"


class S3Server:
    """moto, behind a policy that allows the objects below PREFIX, and listings of them."""

    def __init__(self) -> None:
        self.environment = {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b", "AWS_EC2_METADATA_DISABLED": "true"}
        self.environment["AWS_REGION"] = "us-east-1"
        self.delay_s = 0.0  # of each request
        self.requests: list[str] = []
        self.denied: list[str] = []
        self.before_next_get: list[Callable[[], object]] = []
        self._moto = DomainDispatcherApplication(create_backend_app)
        self._backend = s3_backends[DEFAULT_ACCOUNT_ID]["aws"]
        self._backend.reset()
        self._backend.create_bucket(BUCKET, "us-east-1")
        self._lock = threading.Lock()  # moto closes an object that is replaced, even while another request reads it

    def start(self, port: int = 0) -> None:
        self._server = make_server("127.0.0.1", port, self, threaded=True)
        self._thread = threading.Thread(target=self._server.serve_forever)
        self._thread.start()
        self.environment["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{self._server.server_port}"

    def stop(self) -> None:
        self._server.shutdown()
        self._thread.join()

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Refuses all connections while the context lasts."""
        port = self._server.server_port
        self.stop()
        try:
            with socket.socket() as placeholder:  # so that no other process takes the port
                placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                placeholder.bind(("127.0.0.1", port))
                yield
        finally:
            self.start(port)

    def remove_bucket(self) -> None:
        self._backend.reset()

    def __call__(self, environ: Any, respond: Any) -> Any:
        request = Request(environ, populate_request=False)
        self.requests.append(f"{request.method} {request.full_path}")
        time.sleep(self.delay_s)
        if request.method == "GET" and self.before_next_get:
            self.before_next_get.pop()()
        environ["wsgi.input"] = io.BytesIO(body := request.get_data())
        keys = [request.path.removeprefix(f"/{BUCKET}").lstrip("/") or request.args.get("prefix", "")]
        if "delete" in request.args:
            keys = re.findall("<Key>(.*?)</Key>", body.decode())
        if not all(key.startswith(PREFIX) for key in keys):
            self.denied.append(f"{request.method} {request.full_path}")
            return Response(status=403)(environ, respond)
        with self._lock:
            if request.range is None or (stored := self._backend.get_object(BUCKET, keys[0])) is None:
                return self._moto(environ, respond)
            # moto would read the whole object for each range.
            ((start, stop),) = request.range.ranges
            stored._value_buffer.seek(start)
            content = stored._value_buffer.read((stop or stored.size) - start)
        headers = {"Content-Range": f"bytes {start}-{start + len(content) - 1}/{stored.size}"}
        return Response(content, status=206, headers=headers)(environ, respond)


@contextlib.contextmanager
def serve_s3() -> Iterator[S3Server]:
    """Yields an empty server. Its `environment` leads clients to it."""
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    s3 = S3Server()
    s3.start()
    try:
        yield s3
    finally:
        s3.stop()
        s3.remove_bucket()
