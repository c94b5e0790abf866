#!/opt/raftos/bin/python
"""The image's health check: exits 0 if the container's member is live or, with `/readyz`, ready.

An agent has no port, and is healthy while its `ready_file` exists.

    healthy [/livez | /readyz]

The certificate is not verified, because the request goes to loopback and contains no secret.
"""

from __future__ import annotations

import http.client
import os
import ssl
import sys
from pathlib import Path

TIMEOUT_S = 4.0


def main() -> None:
    if Path(os.environ.get("RAFTOS_READY_FILE", "")).is_file():
        return
    path = sys.argv[1] if len(sys.argv) > 1 else "/livez"
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust.check_hostname = False
    trust.verify_mode = ssl.CERT_NONE
    connection = http.client.HTTPSConnection("127.0.0.1", 4001, timeout=TIMEOUT_S, context=trust)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        sys.stdout.write(response.read().decode())
    except (OSError, http.client.HTTPException) as error:
        sys.exit(f"no member is responding, and no agent is ready: {error}")
    sys.exit(response.status != http.client.OK)


if __name__ == "__main__":
    main()
