"""Keys, certificates, passwords and the protection of listeners."""
