"""The open files and the memory that all clients of a node share."""
