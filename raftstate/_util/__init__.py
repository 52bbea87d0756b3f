"""Small helpers that know nothing of stores: files, threads, addresses, TLS and logging."""
