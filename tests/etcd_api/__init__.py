"""Programs and suites that were written for etcd judge our nodes. `make test-all PART=etcd-api` runs them."""
