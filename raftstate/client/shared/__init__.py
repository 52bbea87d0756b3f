"""Values that many programs change: counters, rate limits and typed mappings. Each value is a plain key."""
