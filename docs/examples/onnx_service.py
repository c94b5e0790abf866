# /// script
# requires-python = ">=3.11"
# dependencies = ["numpy", "onnxruntime==1.32.0"]
# ///
"""Serves `model.onnx`: POST its first input as JSON, and get its first output."""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import numpy as np
from onnxruntime import InferenceSession
from onnxruntime.capi.onnxruntime_pybind11_state import InvalidArgument

MAX_BODY_BYTES = 1024 * 1024
session = InferenceSession("model.onnx", providers=["CPUExecutionProvider"])


class Handler(BaseHTTPRequestHandler):
    timeout = 30

    def do_POST(self) -> None:
        try:
            if not 0 < (size := int(self.headers.get("Content-Length", "0"))) <= MAX_BODY_BYTES:
                self.send_error(400, explain="send a JSON body of at most 1 MiB")
                return
            rows = np.array(json.loads(self.rfile.read(size)), dtype=np.float32)
            body = json.dumps(session.run(None, {session.get_inputs()[0].name: rows})[0].tolist()).encode()
        except (ValueError, TypeError, InvalidArgument) as error:
            self.send_error(400, explain=str(error))
            return
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer((os.environ["RAFTOS_TASK_ADDRESS"], int(os.environ["PORT"])), Handler).serve_forever()
