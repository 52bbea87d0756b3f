"""Tests with real outside services: load balancers, buckets and grpcurl. `make test-real` runs them."""
