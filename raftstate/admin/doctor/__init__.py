"""Checks a node's machine and a running cluster, and says what to do.

Each module checks one area. It yields findings and changes nothing.
"""
