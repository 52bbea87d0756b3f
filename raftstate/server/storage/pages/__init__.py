"""Reads and checks LMDB's files page by page, without LMDB."""
