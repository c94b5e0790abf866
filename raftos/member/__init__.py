"""A member's request handling: authorization, proposals, queries, status and agent relays."""
