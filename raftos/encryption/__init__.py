"""Encryption at rest: the kernel encrypts a node's directories (fscrypt), and raftos manages the key."""
