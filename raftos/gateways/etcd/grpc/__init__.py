"""The gRPC codec of the etcd API. Only members that serve that API import it."""
