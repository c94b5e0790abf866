"""Completes the addresses of members."""

import ipaddress
import re

API_PORT = "4001"


def port_of(listen: str | None) -> str:
    return with_port(listen or "", API_PORT).rpartition(":")[2]


def with_port(address: str, port: str) -> str:
    if ":" in address and is_ip_address(address):
        return f"[{address}]:{port}"
    return address if re.search(r":\d+$", address) else f"{address}:{port}"


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
