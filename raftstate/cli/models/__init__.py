"""The commands for the models."""
