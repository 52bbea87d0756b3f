"""A node's settings, and the folder that holds them."""
