"""The gRPC port: takes calls from gRPC's core, lets their connections take turns, and serves them."""
