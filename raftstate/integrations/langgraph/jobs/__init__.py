"""Runs a graph in a job."""
