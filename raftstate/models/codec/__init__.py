"""Turns a program's values into bytes, and back."""
