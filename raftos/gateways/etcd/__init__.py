"""The etcd v3 API: one service, with a JSON and a gRPC codec."""
