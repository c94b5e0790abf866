"""The SDK's HTTP transport: connection pools, batching, retries and failover."""
