"""A small web server for service tests. It answers with `$VERSION` and its pid, and status `$STATUS`."""

import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    wbufsize = -1

    def do_GET(self):
        until = time.monotonic() + (0.2 if self.path == "/busy" else 0)
        while time.monotonic() < until:
            pass
        body = f"{os.environ.get('VERSION')} {os.getpid()}".encode()
        self.send_response(500 if self.path == "/fail" else int(os.environ.get("STATUS", "200")))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        """Records the request in `$POSTS`, and closes the connection without a response."""
        with Path(os.environ["POSTS"]).open("ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    print("listening", flush=True)
    ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
