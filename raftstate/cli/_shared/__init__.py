"""Helpers that commands share: options, output and signals."""
