"""Programs and suites that were written for etcd judge our nodes. `make test-etcd-api` runs them."""
