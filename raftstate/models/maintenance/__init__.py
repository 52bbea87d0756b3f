"""Work that goes over all models: deleting what has expired, and moving rows to encryption."""
