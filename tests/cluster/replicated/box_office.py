"""A WSGI application: `POST /SEAT` with a name books a seat. Its handle is opened before gunicorn forks."""

import json
import os

import raftos
from raftos.errors import OutcomeUnknown, Unavailable
from tests.cluster.replicated.classes import SEATS


def create_app(version):
    seats = raftos.Client().replicated.open("seats", SEATS[version])

    def app(environ, start_response):
        name = environ["wsgi.input"].read().decode()
        try:
            outcome = "sold" if seats.book(environ["PATH_INFO"][1:], name) else "taken"
        except OutcomeUnknown:
            outcome = "unknown"
        except Unavailable:
            outcome = "not applied"
        body = json.dumps({"outcome": outcome, "worker": os.getpid()}).encode()
        start_response("200 OK", [("Content-Length", str(len(body)))])
        return [body]

    return app
