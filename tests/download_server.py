"""A server on loopback that sends one file as a bad publisher would: slowly, with cuts, or not at all."""

import contextlib
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class DownloadServer(ThreadingHTTPServer):
    """Answers each path with `content`, and so also serves as a proxy that forwards nothing.

    Args:
        pause_s: after each hundredth of the content.
        cut_after: the bytes after which it closes each connection.
        stalls_at: the position beyond which it sends nothing, and keeps the connection open.
    """

    def __init__(self, content, *, pause_s=0.0, cut_after=None, stalls_at=None, takes_ranges=True):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.content = content
        self.pause_s = pause_s
        self.cut_after = cut_after or len(content)
        self.stalls_at = len(content) if stalls_at is None else stalls_at
        self.takes_ranges = takes_ranges
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.starts = []  # the first byte that each request has asked for
        self.closing = threading.Event()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.closing.set()
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        server, size = self.server, len(self.server.content)
        asked = re.fullmatch(r"bytes=(\d+)-", self.headers.get("Range", ""))
        server.starts.append(int(asked[1]) if asked else 0)
        start = server.starts[-1] if server.takes_ranges else 0
        if start >= size:
            self.send_error(416)
            return

        self.send_response(206 if start else 200)
        self.send_header("Content-Length", str(size - start))
        self.end_headers()

        end = min(start + server.cut_after, server.stalls_at)
        piece_bytes = max(1, size // 100)
        with contextlib.suppress(ConnectionError):
            for position in range(start, end, piece_bytes):
                self.wfile.write(server.content[position : min(position + piece_bytes, end)])
                server.closing.wait(server.pause_s)
        if end == server.stalls_at < size:
            server.closing.wait()

    def log_message(self, *_):
        pass
