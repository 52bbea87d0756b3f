"""`raftstate ui`: pages for people, and the same as JSON. It is a client like any other.

    views/       what there is to see and to do: functions and classes that know nothing of HTTP
    routes       the table of all of them; `app` makes pages, JSON and streams from it, `openapi` the manual
    guard        who is let in, and what a browser must prove before it changes something
    visitors     one client for each token; `status_poller` watches the nodes for it
    live         when an open page is read again

This module imports nothing, so it loads without the extra `ui`.
"""
