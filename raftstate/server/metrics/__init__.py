"""A node's HTTP port: metrics for Prometheus, and health probes."""
