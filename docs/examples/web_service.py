"""A JSON web service. With `--tls` it requires a client certificate, and reloads its own on SIGHUP."""

import json
import os
import signal
import socket
import ssl
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

TLS_DIR = os.environ.get("RAFTOS_TLS_DIR")


class Handler(BaseHTTPRequestHandler):
    wbufsize = -1  # One write per response: a proxy cannot retry half of one.
    timeout = 30

    def do_GET(self) -> None:
        answer = {"greeting": os.environ.get("GREETING", "hello"), "pid": os.getpid()}
        if TLS_DIR:
            answer["caller"] = dict(self.connection.getpeercert()["subjectAltName"])["URI"]
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def load_certificates(self, *_: object) -> None:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=f"{TLS_DIR}/ca.pem")
        context.load_cert_chain(f"{TLS_DIR}/cert.pem", f"{TLS_DIR}/key.pem")
        context.verify_mode = ssl.CERT_REQUIRED
        self.context = context

    def get_request(self) -> tuple[socket.socket, Any]:
        connection, address = super().get_request()
        if TLS_DIR:
            connection = self.context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
        return connection, address


server = Server((os.environ["RAFTOS_TASK_ADDRESS"], int(os.environ["PORT"])), Handler)
if TLS_DIR:
    server.load_certificates()
    signal.signal(signal.SIGHUP, server.load_certificates)
server.serve_forever()
