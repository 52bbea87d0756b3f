"""Runs the same random program on one of our nodes and on a real etcd, and compares all answers. Every
difference counts as a fault.

    operations.py   the operations that a program consists of, and their answers
    generator.py    makes a program from a seed
    store.py        what the clients of both stores share: gRPC requests and watches
    etcd.py         a client for etcd
    ours.py         a client for our node
    pipelined.py    another client for our node: it sends writes in batches within a session
    comparison.py   decides whether two answers are equivalent
    runner.py       runs a program step by step on both stores, and shortens a program that shows a difference
    report.py       formats programs and differences as text
    plants.py       faults that are added on purpose; the comparison must find each

The comparison ignores: how long leases live, lease id 0, limits, the cluster, member and term in headers, and
the exceptions that comparison.py lists.
"""
