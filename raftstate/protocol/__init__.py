"""What a client can ask a cluster for, and what it gets: arguments, their limits, and results. Nothing here
sends anything.
"""
