"""What the pages show, and what they let people do.

A view is a coroutine function. It takes a `Visitor` and the arguments of the query, and returns a Struct. A
template makes the page from that Struct, and the same Struct is the JSON. A `Action` changes something.
"""
