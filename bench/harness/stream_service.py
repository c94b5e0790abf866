"""A service to benchmark: `.../events/N` streams N events, and other paths return the version."""

import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

EVENT_EVERY_S = 0.5


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # One write per response: a proxy cannot retry half of one.

    def do_GET(self) -> None:
        self.send_response(200)
        if count := self.path.partition("/events/")[2]:
            self.stream(int(count))
            return
        body = os.environ.get("VERSION", "0").encode()
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def stream(self, count: int) -> None:
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for _ in range(count):
            self.wfile.write(b"9\r\ndata: x\n\n\r\n")
            self.wfile.flush()
            time.sleep(EVENT_EVERY_S)
        self.wfile.write(b"0\r\n\r\n")

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128


if __name__ == "__main__":
    Server((os.environ["RAFTOS_TASK_ADDRESS"], int(os.environ["PORT"])), Handler).serve_forever()
