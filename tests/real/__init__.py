"""Tests with real load balancers, buckets and grpcurl. `make test-all PART=real` runs them."""
