"""The etcd v3 API over JSON."""
