"""A job's past. People read its `events`. A retry reads its `history`, which needs `call_order`."""
