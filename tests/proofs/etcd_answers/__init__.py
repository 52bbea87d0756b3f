"""Sends the same random requests of etcd's API to a node and to a real etcd, over gRPC and as JSON.

generator.py    draws the requests
doors.py        sends them, and returns answers, errors and events
differences.py  every difference that is avoided or overlooked, with its reason
comparison.py   starts both servers, and stops at the first other difference
"""
