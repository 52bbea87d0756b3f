"""Requests and results that clients and nodes share, and the limits of arguments."""
